"""Each way to change a service refuses each kind of cost alike, and makes the change with consent.

The column of Compose needs an engine, so it is in `docker/test_consent.py`.
"""

import asyncio
import shlex
import signal
import tomllib
from pathlib import PurePath
from unittest.mock import AsyncMock

import pytest

from loadbalancer.api.consent import COSTS
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.artifacts.folders.file_kinds import FileKind
from loadbalancer.fleet.model.container_data import ContainerData, WrittenFile
from tests.support.assertions import assert_mentions
from tests.support.consent import (
    ALLOW,
    BLOG,
    CASES,
    COMMANDS,
    CRON,
    ONE,
    ROLLBACKS,
    SHOP,
    TWO,
    VARIABLE,
    VOLUME,
    WORKER,
)
from tests.support.control.rig import ServiceBackend
from tests.support.fleet.fakes import advance_time

pytestmark = pytest.mark.virtual_time

UPLOAD = WrittenFile(PurePath("/data/cat.png"), FileKind.UPLOAD, PurePath("/data"))
UNKNOWN = WrittenFile(PurePath("/app/todos.json"), FileKind.UNKNOWN, None)

REQUESTS = [
    (name, way) for name, case in CASES.items() for way in ("apply", "up", *case.ways) if way != "Compose"
]
# An orderly stop has already deleted the containers with their files.
RELOADS = [
    (name, way)
    for name, case in CASES.items()
    for way in ("SIGHUP", "kill", "takeover", "stop")
    if not (way == "stop" and case.has_data)
]


@pytest.fixture(autouse=True)
def files(monkeypatch):
    """The files that the containers have written, by hostname."""
    files = {}

    async def inspect_files(backend, instance, rules):
        hostname = instance.identity.hostname
        return ContainerData(hostname, [] if rules.disposable else files.get(hostname, []))

    async def inspect_survivors(backend, rules):
        return [await inspect_files(backend, instance, rules) for instance in backend.engine.running.values()]

    monkeypatch.setattr(ServiceBackend, "inspect_files", inspect_files)
    monkeypatch.setattr(ServiceBackend, "inspect_survivors", inspect_survivors)
    return files


def observe(world):
    """Return all that a refused change must leave as it is."""
    containers = {name: [*engine.running] for name, engine in world.engines.items() if engine.running}
    services = world.controllers.items()
    return {
        name: (owner.published_entry, owner.service.desired.deployments) for name, owner in services
    }, containers


async def send(world, way, text="", query=""):
    """Send a command, or the file `text`. An `up` of a file that lacks a service becomes its `down`."""
    table = tomllib.loads(text)
    if way == "apply":
        return await world.admin_request("PUT", f"/lb/services?{query}", table)
    if way == "up":
        if gone := ",".join(world.controllers.keys() - {"default", *table["service"]}):
            return await world.admin_request("DELETE", f"/lb/projects/shop?services={gone}&{query}")
        services = {name: {"options": options} for name, options in table["service"].items()}
        return await world.admin_request("PUT", f"/lb/projects/shop?{query}", {"services": services})

    method, path, body = COMMANDS[way] if isinstance(way, str) else way
    if (way, query) == ("rollback", "check=true"):
        body, query = {"check": True}, ""
    return await world.admin_request(method, f"/lb/services/shop/{path}?{query}", body)


async def fetch_plan(world, way, text=""):
    _, response = await send(world, way, text, "check=true")
    return response.get("plan", response)


async def load(world, way, text):
    """Give the server an edited file, and return the errors that `status` then has."""
    if way == "SIGHUP":
        world.file.write_text(text)
        world.lb.signal(signal.SIGHUP)
    else:
        await world.restart(way, text)
    await world.settle()
    return await world.get_config_errors()


async def start(world, way, text, earlier=""):
    """Run the services of `text`. A rollback needs an `earlier` file."""
    if way in ROLLBACKS:
        await start(world, "apply", earlier)
        await world.apply(text)
    else:
        await world.start("" if way == "up" else text)
        assert way != "up" or (await send(world, way, text))[0] == 200
    await world.settle()


async def start_case(world, way, case, files):
    await start(world, way, case.before, case.after)
    files |= dict.fromkeys(("shop-1", "shop-2", "shop-mail-1"), [UPLOAD] * case.has_data)


@pytest.mark.parametrize(("name", "way"), REQUESTS)
async def test_a_request_needs_consent(world, files, name, way):
    case, item = CASES[name], f"shop:{CASES[name].cost}"
    await start_case(world, way, case, files)
    before = observe(world)
    assert (await fetch_plan(world, way, case.after))["costs"] == [item]

    for consent in ("", f"blog:{case.cost}", ",".join({*COSTS} - {case.cost})):
        status, message = await send(world, way, case.after, f"consent={consent}")
        assert (status, world.last_error_code) == (409, ErrorCode.CONFIRMATION_REQUIRED)
        assert item in message
    await world.settle()
    assert observe(world) == before

    status, result = await send(world, way, case.after, f"consent={item}")
    assert status < 300
    assert not result.get("failures")
    await world.settle()
    assert observe(world) != before


@pytest.mark.parametrize(("name", "way"), RELOADS)
async def test_an_edit_that_nobody_can_confirm_is_refused(world, files, name, way):
    case = CASES[name]
    await start_case(world, way, case, files)
    parts = slice(1 if way == "stop" else 2)  # An orderly restart has new containers.
    before = observe(world)[parts]

    for _ in range(2):  # A refused edit does not count as merged.
        world.log.clear()
        errors = await load(world, way, case.after)
        assert_mentions(errors, "the edit of shop is refused", f"apply --yes {shlex.quote(str(world.file))}")
        assert case.key in errors
        assert [line["reason"] for line in world.logged(LogCode.CONFIG_APPLY_FAILED)] == [errors]
        assert observe(world)[parts] == before
        assert await world.request("shop") == "shop"

    if not case.key:
        await world.apply(case.after)
        await world.settle()
    assert await load(world, way, f"{case.after}{case.key}\n") == ""
    assert observe(world)[parts] != before


async def test_status_has_one_refusal_for_a_service_until_the_file_is_invalid(world):
    await world.start(ONE + ALLOW + VOLUME)
    (refusal,) = (await load(world, "SIGHUP", ONE)).splitlines()
    assert_mentions(refusal, "allow", "rows")
    assert "refused" not in await load(world, "SIGHUP", "[service")


async def test_a_refusal_does_not_advise_a_file_that_lacks_applied_services(world):
    await world.start(ONE + ALLOW)
    await world.apply(ONE + ALLOW + BLOG)
    assert "apply --yes FILE" in await load(world, "SIGHUP", ONE)


@pytest.mark.parametrize("way", ["apply", "up"])
async def test_only_a_new_kind_of_cost_voids_an_answer(world, files, way):
    await start(world, way, ONE + ALLOW)
    assert (await fetch_plan(world, way, ONE + VARIABLE))["costs"] == ["shop:access"]

    files["shop-1"] = [UPLOAD]
    assert (await send(world, way, ONE + VARIABLE, "consent=shop:access"))[0] == 409

    files["shop-1"].append(WrittenFile(PurePath("/data/dog.png"), FileKind.UPLOAD, UPLOAD.path.parent))
    assert (await send(world, way, ONE + VARIABLE, "consent=shop:access,shop:data"))[0] == 200


async def test_restore_access_is_consent_to_a_rollback_that_opens_a_path(world, files):
    await start_case(world, "rollback", CASES["a protected service"], files)
    assert (await send(world, ("POST", "rollback", {"restore_access": True})))[0] == 200


@pytest.mark.parametrize("way", ["apply", "up", "SIGHUP", "kill"])
async def test_ordinary_edits_need_no_consent(world, way):
    protected = ONE + VOLUME + ALLOW
    await start(world, way, protected)

    for old, new in [("shop:1", "shop:2"), ("= 1", "= 2"), ("0/8", "0/7"), (ALLOW, ALLOW + VARIABLE)]:
        before = observe(world)
        if way in ("apply", "up"):
            assert (await send(world, way, protected.replace(old, new)))[0] == 200
            await world.settle()
        else:
            assert await load(world, way, protected.replace(old, new)) == ""
        assert observe(world) != before


@pytest.mark.parametrize("way", COMMANDS)
async def test_a_command_without_a_cost_needs_only_a_valid_query(world, way):
    await start(world, way, TWO + WORKER, earlier=TWO + WORKER + VARIABLE)
    before = observe(world)

    for query in ("consent=everything", "check=perhaps", "dry-run=true"):
        assert (await send(world, way, query=query))[0] == 400
    assert (await fetch_plan(world, way))["costs"] == []
    assert observe(world) == before
    assert (await send(world, way))[0] < 300


@pytest.mark.parametrize(
    "command",
    [
        ("POST", "processes/web/scale", {"replicas": 3}),
        ("POST", "processes/web/scale", {"replicas": 1}),
        ("POST", "replicas/remove", {"n": 1}),
        ("POST", "processes/mail/scale", {"replicas": 0}),
        ("POST", "replicas/shop-2/restart", None),
        ("POST", "replicas/remove", {"hostnames": ["shop-2"]}),
        ("DELETE", "rm", {"hostnames": ["shop-1"]}),
        ("POST", "add", {"n": 1}),
        ("POST", "replicas/add", {"n": 1}),
    ],
)
async def test_other_replicas_and_rm_need_no_consent(world, files, command):
    await world.start(TWO + WORKER)
    files["shop-1"] = [UPLOAD]
    assert (await send(world, command))[0] == 200


@pytest.mark.parametrize(
    "scale", [("POST", "processes/web/scale", {"replicas": 2}), ("POST", "replicas/add", {"n": 1})]
)
async def test_scale_asks_before_it_splits_the_data_of_a_single_replica(world, files, scale):
    await world.start(ONE + WORKER)
    files["shop-1"] = [UPLOAD]

    assert [note["code"] for note in (await fetch_plan(world, scale))["notes"]] == ["splits_data"]
    status, message = await send(world, scale)
    assert (status, world.last_error_code) == (409, ErrorCode.CONFIRMATION_REQUIRED)
    assert_mentions(message, "would split the site's data", "/data/", "volume", "disposable")

    for process, count in (("web", 1), ("mail", 2)):
        assert (await send(world, ("POST", f"processes/{process}/scale", {"replicas": count})))[0] == 200
    assert (await send(world, scale, query="consent=shop:data"))[0] == 200


async def test_an_unreadable_container_does_not_keep_a_site_from_growing(world, monkeypatch):
    await world.start(ONE)
    unreadable = AsyncMock(return_value=ContainerData("shop-1", problem="timed out"))
    monkeypatch.setattr(ServiceBackend, "inspect_files", unreadable)
    assert (await send(world, ("POST", "processes/web/scale", {"replicas": 2})))[0] == 200


@pytest.mark.parametrize(
    ("before", "scaled", "after"),
    [
        (TWO, 1, TWO + ALLOW),
        (TWO, 2, SHOP + "replicas = 3\n"),
        (TWO, 1, ONE),
    ],
    ids=["a count from scale", "a third replica", "one replica"],
)
async def test_an_edit_that_splits_no_data_needs_no_consent(world, files, before, scaled, after):
    await world.start(before)
    await send(world, ("POST", "processes/web/scale", {"replicas": scaled}))
    files["shop-1"] = [UPLOAD]
    assert (await fetch_plan(world, "apply", after))["costs"] == []


@pytest.mark.parametrize("way", ROLLBACKS)
async def test_an_abort_names_the_data_but_is_not_refused(world, files, way):
    await world.start(TWO)
    await world.call("POST", "/shop/deploy", {"image": "shop:2", "bake": 600})
    await advance_time(10)
    files["shop-1"] = files["shop-2"] = [UPLOAD]

    plan = await fetch_plan(world, way)
    assert (plan["costs"], ["/data/" in note["message"] for note in plan["notes"]]) == ([], [True])

    assert (await send(world, way))[0] < 300
    await world.settle()
    assert set(world.running_images()["shop"]) == {"shop:1"}


@pytest.mark.parametrize(("before", "after"), [(ALLOW, ""), ("", CRON), ("", VARIABLE)])
async def test_a_sample_needs_no_consent(world, files, before, after):
    sample = "[service.shop]\nreplicas = 1\n"
    await world.start(sample + before)
    files["shop-1"] = [UPLOAD]

    plan = await fetch_plan(world, "restart")
    assert (plan["costs"], len(plan["notes"])) == ([], 1)
    assert (await send(world, "apply", sample + after))[0] == 200


async def test_a_path_that_falls_back_to_the_sample_is_no_cost(world):
    await world.start(f'replicas = 1\n{ONE}path = "/old"\n')
    assert (await send(world, "apply", f'replicas = 1\n{ONE}path = "/new"\n'))[0] == 200


async def test_a_first_version_keeps_its_web_process_during_its_bake_time(world):
    baking = ONE.replace("bake = 0", "bake = 60") + WORKER
    await world.start("")
    request = world.lb.spawn(send(world, "up", baking))
    await advance_time(10)
    assert await world.request("shop") == "shop"

    assert (await send(world, "up", baking.replace("web = true", "")))[0] == 409
    await request


async def test_a_plan_names_the_files_of_every_kind(world, files):
    await world.start(TWO)
    files.update({"shop-1": [UPLOAD], "shop-2": [UNKNOWN]})

    (note,) = (await fetch_plan(world, "deploy"))["notes"]
    assert "would lose: /data/, /app/todos.json" in note["message"]
    assert note["cost"] == "data"


@pytest.mark.parametrize(("is_remote", "costs"), [(False, ["shop:data"]), (True, [])])
async def test_a_container_that_cannot_be_read_counts_unless_it_is_on_another_node(world, is_remote, costs):
    await world.start(ONE)
    found = ContainerData("shop-1", problem="timed out", is_remote=is_remote)
    world.lb.backends["shop"].inspect_files = AsyncMock(return_value=found)

    plan = await fetch_plan(world, "deploy")
    assert (plan["costs"], len(plan["notes"])) == (costs, 1)


async def test_a_restart_needs_no_consent_if_the_container_starts_again(world, files, monkeypatch):
    await world.start(ONE)
    files["shop-1"] = [UPLOAD]
    monkeypatch.setattr("loadbalancer.fleet.model.instance.Instance.is_resumable", True)

    assert (await fetch_plan(world, "restart"))["notes"] == []
    assert (await fetch_plan(world, "deploy"))["costs"] == ["shop:data"]


async def test_a_lower_count_asks_only_about_the_replicas_that_leave(world, files):
    await world.start(TWO)
    files["shop-1"] = [UPLOAD]
    assert (await send(world, "apply", ONE))[0] == 200


async def test_a_limit_that_removes_a_replica_with_data_needs_consent(world, files):
    await world.start(TWO)
    files["shop-2"] = [UPLOAD]

    plan = await fetch_plan(world, "apply", SHOP + "target-concurrency = 5\nmax-replicas = 1\n")
    assert plan["costs"] == ["shop:data"]


@pytest.mark.parametrize(
    ("way", "command"), [("up", "loadbalancer up"), ("apply", "loadbalancer apply FILE")]
)
async def test_the_advice_fits_the_service_and_names_a_free_volume(world, files, way, command):
    await start(world, way, ONE)
    files["shop-1"] = [UPLOAD]
    backend = world.lb.backends["shop"]
    backend.list_volume_names = AsyncMock(return_value=["shop-data"])
    backend.volume_seeder = lambda: AsyncMock(**{"list_volumes_to_seed.return_value": []})

    (note,) = (await fetch_plan(world, "deploy"))["notes"]
    assert_mentions(note["message"], command, '"shop-data-2:/data"')


@pytest.mark.parametrize(
    ("way", "text", "leaving"),
    [
        ("deploy", "", ["shop-1", "shop-2"]),
        ("rollback", "", ["shop-1", "shop-2"]),
        ("rollback of one service", "", ["shop-1", "shop-2"]),
        ("apply", TWO + VARIABLE, ["shop-1", "shop-2"]),
        ("apply", ONE, ["shop-2"]),
        ("scale", "", ["shop-2"]),
        ("removal by name", "", ["shop-1"]),
        ("apply", TWO + ALLOW, []),
        ("apply", TWO.replace("shop:1", "bad:1"), []),
    ],
)
async def test_the_backend_learns_which_containers_have_left_with_consent(world, files, way, text, leaving):
    await start(world, way, TWO, earlier=TWO + VARIABLE)
    files["shop-1"] = files["shop-2"] = [UPLOAD]
    replica_set = world.controllers["shop"].pool.replica_set
    hostnames = {replica.instance.id: replica.hostname for replica in replica_set.members()}
    world.lb.backends["shop"].accept_loss = accept_loss = AsyncMock()

    await send(world, way, text, "consent=shop:data")
    await world.settle()

    # The consent does not cover a later removal.
    await send(world, ("DELETE", "rm", {"n": 1}))
    await world.settle()
    assert sorted(hostnames[id] for call in accept_loss.call_args_list for id in call.args[0]) == leaving


async def test_scale_is_checked_in_its_turn(world, files):
    await world.start(TWO)
    files["blue"] = [UPLOAD]

    # On its arrival, `scale` would remove no replica.
    addition = asyncio.create_task(send(world, ("POST", "add", {"hostnames": ["blue"]})))
    scaling = asyncio.create_task(send(world, ("POST", "processes/web/scale", {"replicas": 2})))
    assert ((await addition)[0], (await scaling)[0]) == (200, 409)


@pytest.mark.parametrize("way", ["deploy", "rollback of one service"])
async def test_a_repeated_request_is_not_checked_again(world, files, way):
    await start(world, way, TWO, earlier=TWO + VARIABLE)
    method, path, body = COMMANDS[way]

    for _ in range(2):
        response = []
        await world.send(method, f"/lb/services/shop/{path}", body, response, {"Idempotency-Key": "same"})
        assert response[0]["status"] == 202

        await world.settle()
        await world.restart("kill")  # Otherwise, the admin API replays its response.
        files["shop-1"] = [UPLOAD]


@pytest.mark.parametrize("way", ROLLBACKS)
async def test_an_abort_waits_for_no_inspection(world, monkeypatch, way):
    await world.start(TWO)
    await world.call("POST", "/shop/deploy", {"image": "shop:2", "bake": 600})
    await advance_time(10)

    monkeypatch.setattr(ServiceBackend, "inspect_files", lambda *_: asyncio.Event().wait())
    assert (await send(world, way))[0] < 300


async def test_restore_access_is_no_consent_to_losing_data(world, files):
    await start_case(world, "rollback", CASES["written files"], files)
    assert (await send(world, ("POST", "rollback", {"restore_access": True})))[0] == 409


@pytest.mark.parametrize("way", ["SIGHUP", "kill"])
@pytest.mark.parametrize("text", [ONE + "keep-versions = 9\n", SHOP + "replicas = 3\n"])
async def test_an_edit_leaves_the_files_of_unaffected_replicas_alone(world, files, way, text):
    await world.start(ONE)
    await world.call("POST", "/shop/add", {"hostnames": ["blue"]})
    files["blue"] = [UPLOAD]

    assert await load(world, way, text) == ""


@pytest.mark.parametrize(("existing", "copied", "hidden"), [([], ["/data"], []), (["rows"], [], ["/data"])])
async def test_a_start_leaves_the_files_below_a_mount_only_to_a_new_volume(
    world, monkeypatch, existing, copied, hidden
):
    monkeypatch.setattr(ServiceBackend, "inspect_survivors", inspect := AsyncMock(return_value=[]))
    monkeypatch.setattr(ServiceBackend, "list_volume_names", AsyncMock(return_value=existing))
    await world.start(ONE)
    await load(world, "kill", ONE + VOLUME)

    (rules,) = inspect.call_args.args
    assert ([*map(str, rules.seeded)], [*rules.mounts]) == (copied, hidden)


async def test_apply_of_the_repaired_file_ends_its_error(world):
    await world.start(ONE)
    assert await load(world, "SIGHUP", "[service")

    world.file.write_text(TWO)
    await world.apply(TWO)
    assert await world.get_config_errors() == ""


async def test_a_volume_is_not_lost_between_down_and_up(world):
    await start(world, "up", ONE + 'volume = ["rows:/data", "/cache"]\n')
    assert (await world.admin_request("DELETE", "/lb/projects/shop?services=shop"))[0] == 200

    assert (await fetch_plan(world, "up", ONE))["costs"] == ["shop:data"]
    for volumes, costs in (('"rows:/data"', ["shop:data"]), ('["rows:/data", "/cache"]', [])):
        assert (await fetch_plan(world, "up", f"{ONE}volume = {volumes}\n"))["costs"] == costs

    # No replica runs that could pass its files on.
    plan = await fetch_plan(world, "up", ONE + 'volume = ["rows:/data", "cache:/cache"]\n')
    assert "takes over" not in str(plan["notes"])


@pytest.mark.parametrize(("way", "has_hint"), [("restart", True), ("apply", False)])
async def test_a_command_without_a_file_says_that_an_edit_must_be_deployed(world, files, way, has_hint):
    await start_case(world, way, CASES["written files"], files)
    plan = await fetch_plan(world, way, CASES["written files"].after)
    assert ("deploy such an edit first" in str(plan["notes"])) is has_hint


async def test_an_emptied_file_stays_an_error_because_a_start_would_refuse_it(world):
    await world.start(ONE)
    assert await load(world, "SIGHUP", "")

    assert (await send(world, "apply", "", "consent=web_process"))[0] == 200
    assert await world.get_config_errors()


async def test_a_start_does_not_ask_again_about_an_unfinished_removal(world, files, monkeypatch):
    await world.start(ONE + BLOG)
    files["shop-1"] = [UPLOAD]

    with monkeypatch.context() as patch:
        patch.setattr(ServiceBackend, "stop", lambda *_, **__: asyncio.Event().wait())
        world.lb.spawn(send(world, "apply", BLOG, "consent=data"))
        await advance_time(1)
        assert world.engines["shop"].running
        await world.lb.kill()

    await world.start(BLOG + "keep-versions = 9\n")
    await world.settle()
    assert await world.get_config_errors() == ""


async def test_a_start_with_an_edit_does_not_wait_for_a_deployment(world):
    await world.start(TWO)
    await world.call("POST", "/shop/deploy", {"image": "shop:2", "bake": 600})
    await advance_time(10)

    await world.restart("kill", TWO + VARIABLE)
    assert world.controllers["shop"].service.desired.last_version == 3


async def test_a_start_keeps_a_volume_that_only_the_running_version_mounts(world, monkeypatch):
    await world.start(ONE)
    monkeypatch.setattr(ServiceBackend, "inspect_seeded_volumes", AsyncMock(return_value=["rows:/data"]))

    assert "rows" in await load(world, "stop", ONE + VARIABLE)
    assert await load(world, "stop", ONE + VARIABLE + VOLUME) == ""


async def test_advice_for_written_data_deploys_its_destination(world, files, monkeypatch):
    await world.start("")
    for project, name in (("shop", "shop"), ("shop.test", "shop-test")):
        services = {name: {"options": {"image": "shop:1", "host": name, "replicas": 1}}}
        await world.admin_request("PUT", f"/lb/projects/{project}", {"services": services, "names": [name]})
        await world.settle()
    files["shop-test-1"] = [UPLOAD]

    # Only a backend that can fill a volume gets advice with `up`.
    monkeypatch.setattr(
        type(world.controllers["shop-test"].service.backend), "volume_seeder", lambda _: object()
    )

    plan = await world.call("POST", "/shop-test/replicas/add?check=true", {"n": 1})
    assert "loadbalancer up --destination test" in plan["notes"][0]["message"]
