"""The documents that each release has really stored."""

import json

import pytest

from loadbalancer.artifacts.backup.file import BackupReader
from loadbalancer.cli.commands.failed_commands import read_record
from loadbalancer.cli.compose.checks.upgrades import get_release
from loadbalancer.cli.compose.reading.choices import ComposeOptions, parse_choices
from loadbalancer.migrations.compose import lacks_compose_services
from loadbalancer.migrations.service_list import migrate_entry
from loadbalancer.platform.state.changes import ChangeStage
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.platform.state.service_list import DesiredServiceList, ServiceEntry, index_by_name
from tests.support.frozen.backups import thaw_backup
from tests.support.frozen.documents import EXAMPLE_VALUES, FROZEN, list_releases, read_document
from tests.support.frozen.engine import make_anonymous_names
from tests.support.frozen.process import read_stored_documents, thaw_files

RELEASES = list_releases("process")


@pytest.mark.parametrize("release", RELEASES[RELEASES.index("1.1.0") :])
def test_each_change_is_still_recognized_by_its_fingerprint(release):
    documents = read_stored_documents(release)
    wanted = index_by_name(DesiredServiceList.from_document(documents["default._plan"]).wanted)

    for name, stage in (("shop", ChangeStage.DONE), ("blog", ChangeStage.FAILED)):
        change = DesiredService.from_document(documents[f"default.{name}"]).change
        assert (change.stage, change.fingerprint) == (stage, wanted[name].compute_fingerprint())


def find_documents(value):
    """Yield each list of services and each state of a service in a frozen file, with its model."""
    if isinstance(value, dict) and {"given", "wanted"} <= value.keys():
        yield DesiredServiceList, value
    elif isinstance(value, dict) and {"members", "versions"} <= value.keys():
        yield DesiredService, value
    elif isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            yield from find_documents(item)


@pytest.mark.parametrize("kind", ["process", "docker", "swarm", "compose", "cases"])
def test_no_stored_field_is_ignored(kind):
    """The models ignore an unknown field, so one that was renamed without a migration would be lost."""
    values = EXAMPLE_VALUES | {
        "FIRST_PORT": "5001",
        "SECOND_PORT": "5002",
        "PROJECT": "shop",
        "FLEET": "shop",
    }
    values |= {f"{name}_IMAGE": "1" * 64 for name in ("NOTES", "JOBS")}
    files = (FROZEN / kind).glob("*/state.json")
    documents = [found for file in files for found in find_documents(read_document(file, values))]
    assert documents

    for model, document in documents:
        fields = {name: value for name, value in model.migrate(document).items() if name != "format"}
        model.model_validate(fields, extra="forbid")


@pytest.mark.parametrize("release", RELEASES[RELEASES.index("1.5.0") :])
def test_the_record_of_a_failed_command_is_read(tmp_path, release):
    thaw_files(read_document(FROZEN / "process" / release / "state.json"), tmp_path)
    [file] = (tmp_path / "state/loadbalancer/failed-commands").iterdir()

    record = read_record(file)
    assert record.is_change
    assert 0 < record.started_at < record.ended_at


def describe(state):
    """Return the versions and the web replicas of a service, as `expected.json` has them."""
    numbers = sorted(
        (version.number for version in state.versions if version.number in state.served), reverse=True
    )
    return numbers, {member.hostname: f"version {member.version}, up" for member in state.members}


def assert_has_services(states, view):
    assert states.keys() == view["services"].keys()

    for name, shown in view["services"].items():
        # Reading what was just written must change nothing.
        state = DesiredService.from_document(states[name])
        assert DesiredService.parse(state.serialize()) == state

        versions, replicas = describe(state)
        assert versions == shown["versions"], name
        assert replicas == shown.get("replicas", replicas), name

    [shop] = [name for name in states if name.startswith("shop")]
    versions = DesiredService.from_document(states[shop]).versions
    assert {version.number: dict(version.spec.env)["APP_KEY"] for version in versions} == {
        1: "key-1",
        2: "key-2",
    }


def assert_has_controls(entry, view):
    requests = view["requests"]
    assert entry.options.private == ("/internal",)
    assert len(entry.options.basic_auth) == (2 if requests["shop.test/"]["status"] == 401 else 0)
    assert ("/admin" in entry.options.route) == ("shop.test/admin/ as bob" in requests)


def check_documents(documents, fleet, view):
    service_list = documents.pop(f"{fleet}._plan", None)
    assert_has_services({name.partition(".")[2] or "default": text for name, text in documents.items()}, view)

    # Release 1.0.0 stored no list.
    if service_list is not None:
        services = DesiredServiceList.from_document(service_list)
        assert DesiredServiceList.parse(services.serialize()) == services

        # The fingerprint of a change is a hash of these options, so reading them must not alter any.
        stored = [entry.get("options", {}) for entry in DesiredServiceList.migrate(service_list)["wanted"]]
        assert [entry.options.to_json() for entry in services.wanted] == stored

        assert {entry.name for entry in services.wanted} == view["services"].keys()
        assert_has_controls(next(entry for entry in services.wanted if entry.name.startswith("shop")), view)


def read_view(kind, release):
    return read_document(FROZEN / kind / release / "expected.json")["started"]


@pytest.mark.parametrize("release", RELEASES)
def test_a_state_directory_has_all_that_its_release_has_shown(release):
    check_documents(read_stored_documents(release), "default", read_view("process", release))


@pytest.mark.parametrize(
    "release", [release for release in list_releases("docker", "expected.json") if release >= "1"]
)
def test_the_volumes_of_an_engine_have_all_that_their_release_has_shown(release):
    volumes = read_document(FROZEN / "docker" / release / "state.json")["volumes"].values()
    documents = {
        volume["labels"]["loadbalancer.document"]: volume["document"]
        for volume in volumes
        if "document" in volume
    }
    check_documents(documents, f"test-{EXAMPLE_VALUES['RUN']}", read_view("docker", release))


@pytest.mark.parametrize("release", list_releases("process", "backup.json"))
def test_a_backup_has_all_that_its_release_has_shown(tmp_path, release):
    with thaw_backup(FROZEN / "process" / release, tmp_path / "backup.tar", EXAMPLE_VALUES).open(
        "rb"
    ) as file:
        manifest = BackupReader(file).manifest

    view = read_view("process", release)
    services = {service.name: service for service in manifest.services}
    assert_has_services({name: service.state for name, service in services.items()}, view)
    assert_has_controls(ServiceEntry.model_validate(migrate_entry(services["shop"].wanted)), view)

    assert len(manifest.data) == (0 if release in ("1.2.0", "1.3.0") else 1)
    assert manifest.skips_databases == (release == "1.4.0")


@pytest.mark.parametrize("release", list_releases("docker", "backup.json"))
def test_a_backup_of_containers_has_their_images_and_volumes(tmp_path, release):
    values = EXAMPLE_VALUES | make_anonymous_names() | {"IMAGE_1": "1" * 64, "IMAGE_2": "2" * 64}
    with thaw_backup(FROZEN / "docker" / release, tmp_path / "backup.tar", values).open("rb") as file:
        reader = BackupReader(file)
        reader.verify(reader.manifest.segments, lambda size: None)
    manifest = reader.manifest

    assert_has_services({each.name: each.state for each in manifest.services}, read_view("docker", release))
    assert len(manifest.images) == 2

    saved = [data for each in manifest.services for data in each.data if data.location in manifest.data]
    expected = set() if release == "1.2.0" else {("anonymous volume", False), ("volume", True)}
    assert {(data.kind, data.seeding is not None) for data in saved} == expected


@pytest.mark.parametrize("release", list_releases("compose"))
def test_a_compose_project_has_its_choices_and_its_templates(release):
    frozen = read_document(FROZEN / "compose" / release / "state.json", EXAMPLE_VALUES | {"PROJECT": "shop"})
    assert get_release({"Config": {"Labels": frozen["load_balancer_labels"]}}) == release

    choices = parse_choices(json.dumps(frozen["choices"]))
    assert (choices.webs, choices.options.env_files) == ({"notes": ("jobs",)}, ("production.env",))
    assert choices.applies_to(ComposeOptions())
    assert not choices.applies_to(ComposeOptions(files=("other.yaml",)))

    state = DesiredService.from_document(frozen["documents"]["shop-notes.notes"])
    assert DesiredService.parse(state.serialize()) == state
    assert (state.current, state.rollback_target) == (2, 1)

    for number, stage in ((1, "first"), (2, "second")):
        spec = state.get_version(number).spec
        assert f"STAGE={stage}" in json.loads(spec.container_template.body)["Env"]

        [worker] = spec.processes
        assert json.loads(worker.container_template.body)["Entrypoint"] == ["sleep", "900"]
        assert lacks_compose_services([worker.container_template.compose_service]) == (release == "1.1.0")
