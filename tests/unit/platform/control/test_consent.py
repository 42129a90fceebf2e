"""Each way to change a service refuses each kind of cost alike, and makes the change with consent."""

import signal
import tomllib
from pathlib import PurePath
from typing import NamedTuple

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.artifacts.folders.file_kinds import FileKind
from loadbalancer.fleet.model.container_data import ContainerData, WrittenFile
from tests.support.control.rig import ServiceBackend, service_table
from tests.support.fleet.fakes import advance_time

pytestmark = pytest.mark.virtual_time

SHOP = '[service.shop]\nimage = "shop:1"\nreplicas = 1\nbake = 0\n'
CRON = 'cron.nightly = { schedule = "@daily", command = "1" }\n'
ALLOW = 'allow = "10.0.0.0/8"\n'
VARIABLE = 'env = { DEBUG = "1" }\n'
BLOG = service_table("blog")


class Case(NamedTuple):
    """An edit with a cost. `key` is the line that allows it where nobody can be asked, if there is one."""

    cost: str
    before: str
    after: str
    key: str = ""
    has_upload: bool = False


CASES = {
    "written files": Case("data", SHOP, SHOP + VARIABLE, 'disposable = ["/app/uploads/"]', has_upload=True),
    "fewer replicas": Case("data", SHOP.replace("= 1", "= 2"), SHOP, has_upload=True),
    "a removed service": Case("data", SHOP + BLOG, BLOG, has_upload=True),
    "a volume": Case("data", SHOP + 'volume = "rows:/data"\n', SHOP),
    "a cron table": Case("web_process", SHOP, SHOP + CRON, "web = false"),
    "a command": Case("web_process", SHOP + 'command = "serve"\n' + CRON, SHOP + CRON, "web = false"),
    "a control": Case("access", SHOP + ALLOW, SHOP),
    "a private path": Case("access", SHOP + 'private = ["/a", "/b"]\n', SHOP + 'private = "/a"\n'),
}


@pytest.fixture
def uploads(world, monkeypatch):
    """The files that each container of `shop` has written."""
    files = []

    def read(backend, hostname, rules):
        return ContainerData(hostname, [] if rules.disposable or backend._service != "shop" else [*files])

    async def inspect_files(backend, instance, rules):
        return read(backend, instance.identity.hostname, rules)

    async def inspect_survivors(backend, rules):
        return [read(backend, one.identity.hostname, rules) for one in backend.engine.running.values()]

    monkeypatch.setattr(ServiceBackend, "inspect_files", inspect_files)
    monkeypatch.setattr(ServiceBackend, "inspect_survivors", inspect_survivors)
    return files


def make_upload(name="cat.png"):
    return WrittenFile(PurePath("/app/uploads", name), FileKind.UPLOAD, PurePath("/app/uploads"))


def observe(world):
    """Return all that a refused change must leave as it is."""
    containers = {name: [*engine.running] for name, engine in world.engines.items() if engine.running}
    return containers, {name: controller.published_entry for name, controller in world.controllers.items()}


async def apply(world, text, query=""):
    return await world.admin_request("PUT", f"/lb/services?{query}", tomllib.loads(text))


async def up(world, text, query=""):
    """Send `up`, or `down` if the file no longer has `shop`."""
    services = {name: {"options": table} for name, table in tomllib.loads(text)["service"].items()}
    if "shop" not in services:
        return await world.admin_request("DELETE", f"/lb/projects/shop?services=shop&{query}")
    return await world.admin_request("PUT", f"/lb/projects/shop?{query}", {"services": services})


async def load(world, how, text):
    """Give the server an edited file, and return the errors that `status` then has."""
    if how == "SIGHUP":
        world.file.write_text(text)
        world.lb.signal(signal.SIGHUP)
    else:
        await world.restart(how, text)
    await world.settle()
    return await world.get_config_errors()


async def start(world, send, text):
    await world.start(text if send is apply else "")
    if send is not apply:
        assert (await send(world, text))[0] == 200
    await world.settle()


@pytest.mark.parametrize("send", [apply, up])
@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
async def test_a_request_needs_consent(world, uploads, case, send):
    await start(world, send, case.before)
    uploads += [make_upload()] * case.has_upload
    before = observe(world)

    _, planned = await send(world, case.after, "check=true")
    assert planned["plan"]["costs"] == [f"shop:{case.cost}"]

    other_kinds = ",".join({"data", "web_process", "access"} - {case.cost})
    for consent in ("", f"blog:{case.cost}", other_kinds):
        status, message = await send(world, case.after, f"consent={consent}")
        assert (status, world.last_error_code) == (409, ErrorCode.CONFIRMATION_REQUIRED)
        assert f"shop:{case.cost}" in message
    await world.settle()
    assert observe(world) == before

    status, result = await send(world, case.after, f"consent=shop:{case.cost}")
    assert (status, result["failures"]) == (200, [])
    await world.settle()
    assert observe(world) != before


@pytest.mark.parametrize("how", ["SIGHUP", "kill", "takeover"])
@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
async def test_an_edit_that_nobody_can_confirm_is_refused(world, uploads, case, how):
    await start(world, apply, case.before)
    uploads += [make_upload()] * case.has_upload
    before = observe(world)

    for _ in range(2):  # A refused edit does not count as merged.
        world.log.clear()
        errors = await load(world, how, case.after)
        assert "the edit of shop is refused" in errors
        assert "apply --yes" in errors
        assert case.key in errors
        assert [line["reason"] for line in world.logged(LogCode.CONFIG_APPLY_FAILED)] == [errors]
        assert observe(world) == before

    text = f"{case.after}{case.key}\n"
    if not case.key:
        assert (await apply(world, text, f"consent={case.cost}"))[0] == 200
        await world.settle()
    assert await load(world, how, text) == ""
    assert observe(world) != before


@pytest.mark.parametrize("name", ["a volume", "a cron table", "a control"])
async def test_an_orderly_restart_starts_the_previous_configuration(world, name):
    case = CASES[name]
    await start(world, apply, case.before)
    _, entries = observe(world)

    assert "the edit of shop is refused" in await load(world, "stop", case.after)
    assert observe(world)[1] == entries
    assert await world.request("shop") == "shop"

    assert await load(world, "stop", case.before) == ""


@pytest.mark.parametrize("send", [apply, up])
async def test_only_a_new_kind_of_cost_voids_an_answer(world, uploads, send):
    await start(world, send, SHOP + ALLOW)
    _, planned = await send(world, SHOP + VARIABLE, "check=true")
    assert planned["plan"]["costs"] == ["shop:access"]

    uploads.append(make_upload())
    assert (await send(world, SHOP + VARIABLE, "consent=shop:access"))[0] == 409

    uploads.append(make_upload("dog.png"))
    assert (await send(world, SHOP + VARIABLE, "consent=shop:access,shop:data"))[0] == 200


@pytest.mark.parametrize("how", [apply, up, "SIGHUP", "kill"])
async def test_ordinary_edits_need_no_consent(world, uploads, how):
    protected = SHOP + 'volume = "rows:/data"\n' + ALLOW
    await start(world, up if how is up else apply, protected)

    for old, new in [("shop:1", "shop:2"), ("= 1", "= 2"), ("0/8", "0/7"), (ALLOW, ALLOW + VARIABLE)]:
        before = observe(world)
        if isinstance(how, str):
            assert await load(world, how, protected.replace(old, new)) == ""
        else:
            assert (await how(world, protected.replace(old, new)))[0] == 200
            await world.settle()
        assert observe(world) != before


@pytest.mark.parametrize(("before", "after"), [(ALLOW, ""), ("", CRON)])
async def test_a_sample_needs_no_consent(world, before, after):
    sample = "[service.demo]\nreplicas = 1\n"
    await world.start(sample + before)
    assert (await apply(world, sample + after))[0] == 200


async def test_a_path_that_falls_back_to_the_sample_is_no_cost(world):
    await world.start(f'replicas = 1\n{SHOP}path = "/old"\n')
    assert (await apply(world, f'replicas = 1\n{SHOP}path = "/new"\n'))[0] == 200


async def test_a_first_version_keeps_its_web_process_during_its_bake_time(world):
    worker = 'process.mail = { command = "work" }\n'
    baking = SHOP.replace("bake = 0", "bake = 60") + worker
    await world.start("")
    request = world.lb.spawn(up(world, baking + "web = true\n"))
    await advance_time(10)
    assert await world.request("shop") == "shop"

    assert (await up(world, baking))[0] == 409
    await request


async def test_an_unknown_kind_of_cost_is_an_error(world):
    await world.start(SHOP)
    assert (await apply(world, SHOP, "consent=shop:everything"))[0] == 400
