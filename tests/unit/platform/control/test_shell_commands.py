"""Each way to send a command gives it the same shell, and a stored command keeps its arguments."""

import signal
import tomllib

import pytest

from loadbalancer.config import unsafe_settings
from loadbalancer.config.image_record import ImageRecord
from loadbalancer.config.loader import sources
from loadbalancer.config.values.shell import add_shell
from loadbalancer.platform.deploy.preparation import VersionPreparation
from tests.support.control.rig import ServiceBackend, service_table

pytestmark = pytest.mark.virtual_time

COMMAND = "serve $NAME *.py"
CRON = '[service.shop.cron.copy]\nschedule = "@daily"\ncommand = "rm a\\ncp b a"\n'


def get_version(world):
    return world.controllers["shop"].service.desired.current_version


async def start_earlier_release(world, monkeypatch, text):
    with monkeypatch.context() as patch:
        patch.setattr(sources, "add_shells", lambda settings: settings)
        patch.setattr(unsafe_settings, "check_commands", lambda settings: ())
        await world.start(text)
        await world.settle()


async def send(world, how, command):
    """Change the command of the service, and return the error, if any."""
    text = service_table("shop", command=command)
    status, body = 200, ""
    if how == "deploy":
        status, body = await world.admin_request("POST", "/lb/services/shop/deploy", {"command": command})
    elif how == "apply":
        status, body = await world.admin_request("PUT", "/lb/services", tomllib.loads(text))
    elif how == "reload":
        world.file.write_text(text)
        world.lb.signal(signal.SIGHUP)
    else:
        await world.restart(how, text)
    await world.settle()
    return str(body) if status >= 400 else await world.get_config_errors()


@pytest.mark.parametrize("how", ["deploy", "apply", "reload", "stop"])
async def test_one_rule_for_each_way_to_send_a_command(world, how):
    await world.start(service_table("shop"))

    error = await send(world, how, "serve s3cret$word")
    assert ("single quotes" in error, "s3cret" in error) == (True, False)
    assert get_version(world).number == 1

    assert not await send(world, how, "migrate # it's first\nserve $NAME")
    assert get_version(world).spec.command == add_shell("migrate # it's first\nserve $NAME")


async def test_deploy_gives_its_before_command_a_shell(world, monkeypatch):
    commands = []

    async def record(preparation, request, *_):
        commands.append(request.command)

    monkeypatch.setattr(VersionPreparation, "_run_command", record)
    await world.start(service_table("shop"))

    await world.call("POST", "/shop/deploy", {"before": "migrate\nseed"})
    await world.settle()
    assert commands == [add_shell("migrate\nseed")]


@pytest.mark.parametrize("how", ["stop", "takeover", "reload"])
@pytest.mark.parametrize("command", [COMMAND, "serve | log", "serve --origin *"])
async def test_stored_command_keeps_its_arguments(world, monkeypatch, how, command):
    await start_earlier_release(world, monkeypatch, service_table("shop", command=command) + CRON)
    stored = get_version(world)
    assert (stored.spec.command, stored.spec.cron[0].command) == (command, "rm a\ncp b a")

    for _ in range(2):
        if how == "reload":
            world.lb.signal(signal.SIGHUP)
        else:
            await world.restart(how)
        await world.settle()
        assert (get_version(world), await world.get_config_errors()) == (stored, "")


async def get_status(world):
    return str(await world.admin_request("GET", "/lb/status"))


@pytest.mark.parametrize(
    ("lines", "problem"),
    [
        (CRON, "cron.copy.command in [service.shop]: has several lines"),
        (CRON.replace("\\n", " \\\\\\n"), "cron.copy.command in [service.shop]: is continued"),
        (r'command = "serve \\\r\n--safe"', "command in [service.shop]: is continued"),
        (r'entrypoint = "init \\\n  --"', "entrypoint in [service.shop]: is continued"),
        (r'process.mail.command = "mail\nwait"', "process.mail.command in [service.shop]: has several"),
        (
            r'process.mail = {command = "mail", health-command = "test \\\n-e a"}',
            "process.mail.health-command in [service.shop]: is continued",
        ),
    ],
)
@pytest.mark.parametrize("is_removed", [False, True])
async def test_status_names_a_stored_command_with_wrong_lines(world, monkeypatch, lines, problem, is_removed):
    await start_earlier_release(world, monkeypatch, service_table("shop") + lines)
    await world.restart("stop")
    await world.settle()
    assert problem in await get_status(world)
    assert (await world.admin_request("POST", "/lb/services/shop/deploy", {}))[0] == 400

    await world.apply(service_table("shop") + ("" if is_removed else lines))
    await world.settle()
    assert "earlier release" not in await get_status(world)

    await world.call("DELETE", "/shop/deploy?version=1")
    await world.settle()
    assert problem.replace("[service.shop]", "version 1") in await get_status(world)


@pytest.mark.parametrize(
    "command", ["serve\n--safe", "sh -c 'serve \\\n--safe'", 'sh -c "a \\\nb"', "a \\\\\n-b", "a '#b' --c=#d"]
)
async def test_stored_lines_that_run_rightly_are_accepted(world, monkeypatch, command):
    await start_earlier_release(world, monkeypatch, service_table("shop", command=command))
    await world.restart("stop")
    await world.settle()

    assert (await world.admin_request("POST", "/lb/services/shop/deploy", {}))[0] < 400


@pytest.mark.parametrize("edit", ["", " --quiet", " && true"])
async def test_stored_word_with_a_hash_becomes_no_comment_unasked(world, monkeypatch, edit):
    command = "serve --channel #alerts --safe"
    await start_earlier_release(world, monkeypatch, service_table("shop", command=command))
    await world.restart("stop")
    await world.settle()
    assert "command in [service.shop]: passes a word with #" in await get_status(world)

    assert "single quotes" in await send(world, "apply", command + edit)
    assert get_version(world).spec.command == command

    for fixed in (f"serve --channel '#alerts' --safe{edit}", "serve # a new comment"):
        assert not await send(world, "apply", fixed)
    assert "earlier release" not in await get_status(world)


async def test_stored_script_may_have_a_comment(world, monkeypatch):
    script = "migrate # first\nserve"
    await start_earlier_release(world, monkeypatch, service_table("shop", command=script))
    await world.restart("stop")
    await world.settle()
    assert not await send(world, "apply", script)


async def test_apply_gives_a_stored_command_its_shell_for_good(world, monkeypatch):
    await start_earlier_release(world, monkeypatch, service_table("shop", command=COMMAND))

    await send(world, "apply", COMMAND)
    await world.restart("stop")
    await world.settle()
    assert get_version(world).spec.command == add_shell(COMMAND)


@pytest.mark.parametrize(
    ("key", "lines", "is_refused"),
    [
        ("command", 'command = "serve $s3cret"', True),
        ("release-command", 'release-command = "migrate ~/s3cret"', True),
        ("cron.copy.command", CRON, True),
        ("process.mail.command", 'process.mail.command = "mail *.s3cret"', True),
        ("", 'process.mail.command = "mail *.txt"\nprocess.mail.entrypoint = ""', False),
        ("", 'command = "serve $NAME"\nentrypoint = ""', False),
        ("", 'command = "mode=live --origin=* \\n --port $PORT"', False),
        ("", 'command = "migrate && serve"', False),
    ],
)
async def test_entry_point_gets_no_shell_in_place_of_its_arguments(
    world, monkeypatch, key, lines, is_refused
):
    async def find_image(backend, spec):
        return ImageRecord(spec.image, entrypoint=("/app",), has_command=True)

    monkeypatch.setattr(ServiceBackend, "find_image", find_image)
    await world.start(service_table("shop"))

    await world.apply(service_table("shop", image="shop:2") + lines)
    await world.settle()

    assert get_version(world).image == ("shop:1" if is_refused else "shop:2")
    if is_refused:
        reason = str(await world.call("GET", ""))
        assert f"{key} needs a shell, but the entry point, /app," in reason
        assert "s3cret" not in reason
