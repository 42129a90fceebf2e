"""What the plan of `up` says about the files of process replicas, given what their folders contain."""

import tomllib
from typing import Any

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.findings import to_notes
from loadbalancer.api.status import ProjectOrigin
from loadbalancer.artifacts.folders.data_comparison import FolderData
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.errors import ConflictError
from loadbalancer.platform.plan.checks.persistent_paths import check_persistent_paths
from loadbalancer.platform.plan.checks.renaming import check_renamed_service
from loadbalancer.platform.plan.facts import ServiceData
from loadbalancer.platform.state.service_list import DesiredServiceList, ServiceEntry, check_routes

RUNNING = ServiceSpec(code="a", files="folder")
EDITED = ServiceSpec(code="b")
WITH_VARIABLE = ServiceSpec(code="a", files="folder", env=(("A", "1"),))


def make_origin(checkout: str) -> ProjectOrigin:
    return {"file": "lb.toml", "checkout": checkout, "repository": [], "commits": [], "hosts": []}


def make_entry(
    name: str = "web", project: str = "shop", checkout: str = "here", **options: Any
) -> ServiceEntry:
    return ServiceEntry(name=name, project=project, origin=make_origin(checkout), options=options)


def list_marks(
    state: DesiredServiceList, entry: ServiceEntry, planned: ServiceSpec | None, data: ServiceData
) -> list[str]:
    renamed = check_renamed_service(state, entry, data.others, has_version=bool(data.running.files))
    notes = to_notes([*check_persistent_paths(entry, planned, data), *renamed])
    return ["asks" if "cost" in note else note["code"] for note in notes]


@pytest.mark.parametrize(
    ("planned", "build_command", "marks"),
    [
        (None, "make", []),
        (EDITED, "", ["asks"]),
        (ServiceSpec(code="a"), "make", []),
        (WITH_VARIABLE, "", []),
        (WITH_VARIABLE, "make", ["asks"]),
    ],
)
def test_plan_asks_if_data_stays_in_a_folder_that_is_left(
    planned: ServiceSpec | None, build_command: str, marks: list[str]
) -> None:
    entry = make_entry(build_command=build_command or None)
    data = ServiceData(RUNNING, FolderData(written=["media/"]))
    assert list_marks(DesiredServiceList(), entry, planned, data) == marks


@pytest.mark.parametrize(("before", "planned"), [(["media"], EDITED), (["media"], None), ([], EDITED)])
def test_detaching_a_path_asks_once(before, planned):
    data = ServiceData(RUNNING, FolderData(unlinked=["media/"]), active=make_entry(persist=before))
    assert list_marks(DesiredServiceList(), make_entry(), planned, data) == ["asks"]


@pytest.mark.parametrize(("linked", "codes"), [(["orders.json"], []), ([], ["seeds_data"])])
def test_upload_does_not_seed_what_a_renamed_service_hands_over(linked, codes):
    entry = make_entry(persist=["orders.json"], renamed_from="old")
    data = ServiceData(own=FolderData(seeded=["orders.json"]), others={"old": FolderData(linked=linked)})
    assert [note["code"] for note in to_notes(check_persistent_paths(entry, EDITED, data))] == codes


@pytest.mark.parametrize("path", ["media/", "file:COUNT"])
def test_only_its_own_name_in_disposable_gives_up_a_persistent_path(path):
    data = ServiceData(RUNNING, active=make_entry(persist=[path]))
    (finding,) = check_persistent_paths(make_entry(disposable=["*"]), None, data)
    assert finding.cost

    advised = tomllib.loads(finding.remedies[-1].steps[0])
    assert list_marks(DesiredServiceList(), make_entry(**advised), None, data) == ["notice"]


@pytest.mark.parametrize("planned", [None, WITH_VARIABLE])
def test_plan_that_keeps_the_folder_warns_about_a_former_path(planned: ServiceSpec | None) -> None:
    data = ServiceData(RUNNING, FolderData(unlinked=["media/"]))
    assert list_marks(DesiredServiceList(), make_entry(), planned, data) == ["leaves_files"]


def test_new_path_whose_kind_is_a_guess_gets_a_note_once() -> None:
    entry = make_entry(persist=["COUNT", ".secret_key", "media/", "app.db", "file:Other"])
    (note,) = to_notes(check_persistent_paths(entry, EDITED, ServiceData()))
    assert "file:COUNT" in note["message"]
    assert not list_marks(DesiredServiceList(), entry, EDITED, ServiceData(active=entry))


REMOVED = DesiredServiceList(
    retired=("old",), retired_projects={"old": "shop"}, retired_origins={"old": make_origin("here")}
)


@pytest.mark.parametrize(
    ("project", "checkout", "persist", "marks"),
    [
        ("shop", "elsewhere", ["media/"], ["asks"]),
        ("store", "here", ["media/photos/"], ["asks"]),
        ("blog", "elsewhere", ["media/"], ["detaches_data"]),
        ("shop", "here", [], ["detaches_data"]),
        ("blog", "elsewhere", ["other/"], []),
    ],
)
def test_plan_names_the_data_of_a_likely_former_name(
    project: str, checkout: str, persist: list[str], marks: list[str]
) -> None:
    entry = make_entry("new", project, checkout, persist=persist)
    data = ServiceData(others={"old": FolderData(linked=["media/"])})
    assert list_marks(REMOVED, entry, EDITED, data) == marks


@pytest.mark.parametrize(
    ("repository", "hosts", "marks"),
    [
        (["blog"], [], []),
        ([], ["blog.test"], []),
        (["shop"], ["blog.test"], ["detaches_data"]),
        (["blog"], ["shop.test"], ["asks"]),
    ],
)
def test_plan_ignores_the_data_of_another_site(
    repository: list[str], hosts: list[str], marks: list[str]
) -> None:
    theirs: ProjectOrigin = {**make_origin("here"), "repository": ["shop"], "hosts": ["shop.test"]}
    ours: ProjectOrigin = {**make_origin("elsewhere"), "repository": repository, "hosts": hosts}
    state = REMOVED.model_copy(update={"retired_origins": {"old": theirs}})
    entry = ServiceEntry(name="new", project="blog", origin=ours, options={"persist": ["media/"]})

    data = ServiceData(others={"old": FolderData(linked=["media/"])})
    assert list_marks(state, entry, EDITED, data) == marks


def test_mistyped_former_name_does_not_silence_the_question() -> None:
    entry = make_entry("new", persist=["media/"], renamed_from="odl")
    data = ServiceData(others={"odl": FolderData(), "old": FolderData(linked=["media/"])})
    assert list_marks(REMOVED, entry, EDITED, data) == ["notice", "asks"]


def test_takeover_asks_about_the_paths_that_it_leaves_out() -> None:
    entry = make_entry("new", persist=["media/"], renamed_from="old")
    data = ServiceData(others={"old": FolderData(unlinked=["app.db"])})
    assert list_marks(REMOVED, entry, EDITED, data) == ["notice", "asks"]


@pytest.mark.parametrize(
    ("state", "project"),
    [(REMOVED, "shop.staging"), (DesiredServiceList(services=(make_entry("old"),)), "shop")],
)
def test_takeover_refuses_a_running_service_and_an_unnamed_project(
    state: DesiredServiceList, project: str
) -> None:
    entry = make_entry("new", project, persist=["media/"], renamed_from="old")
    with pytest.raises(ConflictError) as raised:
        list_marks(state, entry, EDITED, ServiceData(others={"old": FolderData()}))
    assert raised.value.code is ErrorCode.SERVICE_IN_USE


@pytest.mark.parametrize("persist", [["media/"], []])
def test_route_of_a_renamed_service_with_data_names_the_key(persist: list[str]) -> None:
    with pytest.raises(ConflictError) as raised:
        check_routes(
            [make_entry("new").with_routes([("shop.test", "")])],
            [make_entry("old", persist=persist).with_routes([("shop.test", "")])],
        )

    assert raised.value.code is ErrorCode.ROUTE_IN_USE
    assert ('renamed-from = "old"' in str(raised.value)) is bool(persist)
