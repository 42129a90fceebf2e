"""Which of a replica's files are copied to Compose's container."""

import pytest

from loadbalancer.backends.docker.volumes.writable_layer import ChangeKind, runs_same_program, select_paths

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
