"""`deploy`, `rollback`, `scale` and `restart` refuse a cost alike, and make their change with consent."""

import asyncio
from pathlib import PurePath

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.artifacts.folders.file_kinds import FileKind
from loadbalancer.fleet.model.container_data import ContainerData, WrittenFile
from tests.support.control.rig import ServiceBackend, service_table
from tests.support.fleet.fakes import advance_time

pytestmark = pytest.mark.virtual_time

UPLOAD = WrittenFile(PurePath("/app/uploads/cat.png"), FileKind.UPLOAD, PurePath("/app/uploads"))
UNKNOWN = WrittenFile(PurePath("/app/todos.json"), FileKind.UNKNOWN, None)
WORKER = 'process.mail = { command = "work" }\n'

ROLLBACKS = {
    "rollback": ("POST", "rollback?", {}),
    "rollback of one service": ("DELETE", "deploy?", None),
    "deploy of an earlier version": ("POST", "deploy?", {"version": 1}),
}
COMMANDS = {
    **ROLLBACKS,
    "deploy": ("POST", "deploy?", {"env": {"A": "1"}}),
    "scale": ("POST", "processes/web/scale?", {"replicas": 1}),
    "scale of workers": ("POST", "processes/mail/scale?", {"replicas": 0}),
    "restart": ("POST", "replicas/shop-1/restart?", None),
    "removal by count": ("POST", "replicas/remove?", {"n": 1}),
    "removal by name": ("POST", "replicas/remove?", {"hostnames": ["shop-1"]}),
}


@pytest.fixture
def files(monkeypatch):
    """The files that the containers have written, by hostname."""
    files = {}

    async def inspect_files(backend, instance, rules):
        return ContainerData(instance.identity.hostname, files.get(instance.identity.hostname, []))

    monkeypatch.setattr(ServiceBackend, "inspect_files", inspect_files)
    return files


def shop(**options):
    return service_table("shop", **{"replicas": 2, **options}) + WORKER


async def deploy_twice(world, first, second):
    await world.start(first)
    await world.settle()
    await world.apply(second)
    await world.settle()


def observe(world):
    return [*world.engines["shop"].running], world.controllers["shop"].service.desired.deployments


async def send(world, command, query=""):
    method, path, body = command
    return await world.admin_request(method, f"/lb/services/shop/{path}{query}", body)


async def fetch_plan(world, command):
    method, path, body = command
    if path == "rollback?":
        return await world.call(method, "/shop/rollback", {**body, "check": True})
    return await world.call(method, f"/shop/{path}check=true", body)


async def assert_needs_consent(world, command, cost):
    before = observe(world)
    assert (await fetch_plan(world, command))["costs"] == [f"shop:{cost}"]

    for consent in ("", f"blog:{cost}", ",".join({"data", "web_process", "access"} - {cost})):
        status, message = await send(world, command, f"consent={consent}")
        assert (status, world.last_error_code) == (409, ErrorCode.CONFIRMATION_REQUIRED)
        assert f"shop:{cost}" in message
    await world.settle()
    assert observe(world) == before

    assert (await send(world, command, f"consent=shop:{cost}"))[0] in (200, 202)
    await world.settle()
    assert observe(world)[0] != before[0]


@pytest.mark.parametrize("command", COMMANDS.values(), ids=COMMANDS)
async def test_a_command_that_deletes_data_needs_consent(world, files, command):
    await deploy_twice(world, shop(), shop(image="shop:2"))
    files["shop-1"] = files["shop-mail-1"] = [UPLOAD]
    await assert_needs_consent(world, command, "data")


@pytest.mark.parametrize("command", ROLLBACKS.values(), ids=ROLLBACKS)
async def test_a_rollback_that_removes_the_web_process_needs_consent(world, files, command):
    workers = f'[service.shop]\nimage = "shop:1"\nbake = 0\n{WORKER}'
    await deploy_twice(world, workers, shop())
    await assert_needs_consent(world, command, "web_process")


@pytest.mark.parametrize("command", ROLLBACKS.values(), ids=ROLLBACKS)
async def test_a_rollback_that_detaches_a_volume_needs_consent(world, files, command):
    await deploy_twice(world, shop(), shop(volume="rows:/data"))
    await assert_needs_consent(world, command, "data")


@pytest.mark.parametrize("answer", ["consent", "restore_access"])
async def test_a_rollback_that_opens_a_path_needs_consent(world, files, answer):
    host = "shop.test"
    admin = f'[service.admin]\nimage = "admin:1"\nhost = "{host}"\npath = "/admin"\nallow = "10.0.0.0/8"\n'
    await deploy_twice(world, shop(host=host), shop(host=host, image="shop:2") + admin)

    assert (await fetch_plan(world, ROLLBACKS["rollback"]))["costs"] == ["shop:access"]
    assert (await send(world, ROLLBACKS["rollback"], "consent=data,web_process"))[0] == 409
    assert "admin" in world.running_images()

    command = ("POST", "rollback?", {"restore_access": answer == "restore_access"})
    assert (await send(world, command, "consent=shop:access" if answer == "consent" else ""))[0] == 200
    await world.settle()
    assert "admin" not in world.running_images()


@pytest.mark.parametrize("command", COMMANDS.values(), ids=COMMANDS)
async def test_a_command_needs_no_consent_without_data(world, files, command):
    await deploy_twice(world, shop(), shop(image="shop:2"))
    files["shop-1"] = [UNKNOWN]

    assert (await fetch_plan(world, command))["costs"] == []
    assert (await send(world, command))[0] in (200, 202)


@pytest.mark.parametrize(
    "command",
    [
        ("POST", "processes/web/scale?", {"replicas": 3}),
        ("POST", "processes/mail/scale?", {"replicas": 0}),
        ("POST", "replicas/shop-2/restart?", None),
        ("POST", "replicas/remove?", {"hostnames": ["shop-2"]}),
        ("DELETE", "rm?", {"hostnames": ["shop-1"]}),
        ("POST", "add?", {"n": 1}),
    ],
)
async def test_other_replicas_and_rm_need_no_consent(world, files, command):
    await world.start(shop())
    files["shop-1"] = [UPLOAD]
    assert (await send(world, command))[0] == 200


@pytest.mark.parametrize("command", ROLLBACKS.values(), ids=ROLLBACKS)
async def test_an_abort_names_the_data_but_is_not_refused(world, files, command):
    await world.start(shop())
    await world.call("POST", "/shop/deploy", {"image": "shop:2", "bake": 600})
    await advance_time(10)
    files["shop-1"] = files["shop-2"] = [UPLOAD]

    plan = await fetch_plan(world, command)
    assert (plan["costs"], ["/app/uploads/" in note["message"] for note in plan["notes"]]) == ([], [True])

    assert (await send(world, command))[0] in (200, 202)
    await world.settle()
    assert set(world.running_images()["shop"]) == {"shop:1"}


async def test_a_sample_needs_no_consent(world, files):
    await world.start("replicas = 1")
    files["Server-1"] = [UPLOAD]

    plan = await world.call("POST", "/default/replicas/Server-1/restart?check=true")
    assert (plan["costs"], len(plan["notes"])) == ([], 1)
    await world.call("POST", "/default/replicas/Server-1/restart")


async def test_a_plan_names_the_files_of_every_kind(world, files):
    await world.start(shop())
    files.update({"shop-1": [UPLOAD], "shop-2": [UNKNOWN]})

    uploads, others = (await fetch_plan(world, COMMANDS["deploy"]))["notes"]
    assert "deleted: /app/uploads/" in uploads["message"]
    assert "deleted: /app/todos.json" in others["message"]


async def test_scale_is_checked_in_its_turn(world, files):
    await world.start(shop())
    files["blue"] = [UPLOAD]

    # On its arrival, `scale` would remove no replica.
    addition = asyncio.create_task(send(world, ("POST", "add?", {"hostnames": ["blue"]})))
    scaling = asyncio.create_task(send(world, ("POST", "processes/web/scale?", {"replicas": 2})))
    assert ((await addition)[0], (await scaling)[0]) == (200, 409)


@pytest.mark.parametrize("query", ["consent=everything", "check=perhaps", "dry-run=true"])
@pytest.mark.parametrize("command", COMMANDS.values(), ids=COMMANDS)
async def test_a_mistake_in_the_query_changes_nothing(world, command, query):
    await deploy_twice(world, shop(), shop(image="shop:2"))
    before = observe(world)

    assert (await send(world, command, query))[0] == 400
    assert observe(world) == before
