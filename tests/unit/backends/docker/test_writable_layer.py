"""Which of a replica's files are copied to Compose's container."""

import pytest

from loadbalancer.backends.docker import engine_api
from loadbalancer.backends.docker.volumes.writable_layer import (
    ChangeKind,
    list_changes,
    runs_same_program,
    select_paths,
)

KINDS = {"A": ChangeKind.ADDED, "C": ChangeKind.MODIFIED, "D": ChangeKind.DELETED}


@pytest.mark.parametrize(
    ("diff", "expected"),
    [
        (["C /app", "C /app/db", "D /app/old"], {"/app/db": False}),
        (["A /media", "A /media-old", "A /media/a"], {"/media": True, "/media-old": True}),
        (["A /srv", "A /srv/data", "A /srv/data/a", "A /srv/key"], {"/srv/key": True}),
        (["C /app", "A /app/__pycache__", "A /app/__pycache__/a.pyc"], {}),
        (["C /media", *(f"A /media/{number}" for number in range(100))], {"/media": True}),
    ],
)
def test_each_change_is_copied_once_and_no_volume_is(diff: list[str], expected: dict[str, bool]) -> None:
    changes = {line[2:]: KINDS[line[0]] for line in diff}
    assert select_paths(changes, {"/srv/data"}) == expected


def test_an_edited_service_starts_without_the_files() -> None:
    replica = {"Image": "a", "Config": {"Env": ["A=1", "TOKEN=x"], "Entrypoint": []}}
    assert runs_same_program(replica, {"Image": "a", "Config": {"Env": ["A=1"], "Entrypoint": None}})
    assert not runs_same_program(replica, {"Image": "a", "Config": {"Env": ["A=2"]}})
    assert not runs_same_program(replica, {"Image": "a", "Config": {"Env": ["A=1"], "Cmd": ["other"]}})


WHOLE = {"/app": ChangeKind.MODIFIED, "/app/a.db": ChangeKind.ADDED, "/app/old": ChangeKind.DELETED}
WITH_DELETION = WHOLE | {"/setup.sh": ChangeKind.DELETED}
CUT_SHORT = dict.fromkeys(["/app", "/bin", "/setup.sh"], ChangeKind.DELETED)


@pytest.mark.parametrize(
    ("responses", "expected"),
    [([WHOLE], WHOLE), ([CUT_SHORT, WHOLE], WHOLE), ([WITH_DELETION, CUT_SHORT], WITH_DELETION)],
)
async def test_list_that_an_unmount_has_cut_short_is_not_believed(monkeypatch, responses, expected):
    remaining = iter(responses)

    async def list_file_changes(docker, id):
        return [{"Path": path, "Kind": kind} for path, kind in next(remaining).items()]

    monkeypatch.setattr(engine_api, "list_file_changes", list_file_changes)
    assert await list_changes(None, "id") == expected
