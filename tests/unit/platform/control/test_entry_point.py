"""A release command, a cron job or a worker in an image whose entry point may be the server itself."""

from unittest import mock

import pytest

from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.docker.images import resolver
from loadbalancer.config.image_record import ImageRecord
from tests.support.control.rig import ServiceBackend, service_table

pytestmark = pytest.mark.virtual_time

SERVER = ("python", "app.py", "--key=secret")


def use_image(monkeypatch, entrypoint, has_command):
    async def find_image(backend, spec):
        return ImageRecord(spec.image, entrypoint=entrypoint, has_command=has_command)

    monkeypatch.setattr(ServiceBackend, "find_image", find_image)


@pytest.mark.parametrize("command", [None, ["--debug"]])
async def test_engine_reports_the_entry_point(monkeypatch, command):
    details = {"Id": "sha256:1", "Config": {"Entrypoint": [*SERVER], "Cmd": command}}
    monkeypatch.setattr(resolver, "inspect_image", mock.AsyncMock(return_value=details))

    image = await resolver.find_image(mock.Mock(), "shop:1")
    assert (image.entrypoint, image.has_command) == (SERVER, bool(command))


@pytest.mark.parametrize(
    ("entrypoint", "has_command", "options", "program", "advises_waiting"),
    [
        (SERVER, False, {}, "python", False),
        (SERVER, True, {}, "python", True),
        (SERVER, False, {"command": "serve"}, "python", True),
        (SERVER, False, {"entrypoint": "/wrapper"}, "/wrapper", True),
        (SERVER, False, {"entrypoint": "", "command": "serve"}, "", True),
        ((), True, {}, "", True),
    ],
)
async def test_timeout_names_the_entry_point(
    world, monkeypatch, entrypoint, has_command, options, program, advises_waiting
):
    use_image(monkeypatch, entrypoint, has_command)
    await world.start(service_table("shop", **options))

    await world.apply(
        service_table("shop", image="shop:2", release_command="90", before_timeout=5, **options)
    )
    await world.settle()

    reason = (await world.call("GET", "/shop/deploy"))["reason"]
    assert (f"entry point, {program}," in reason, "`entrypoint`" in reason) == (bool(program),) * 2
    assert ("before-timeout" in reason) is advises_waiting
    assert "secret" not in reason


@pytest.mark.parametrize(
    ("has_command", "line", "warnings"), [(False, "", 1), (True, "", 0), (False, 'entrypoint = ""', 0)]
)
async def test_new_worker_that_would_start_the_server_gets_one_warning(
    world, monkeypatch, has_command, line, warnings
):
    use_image(monkeypatch, SERVER, has_command)
    await world.start(service_table("shop"))

    for image in ("shop:1", "shop:2"):
        await world.apply(
            f'{service_table("shop", image=image)}[service.shop.process.mail]\ncommand = "send"\n{line}'
        )
        await world.settle()

    logged = [record for record in world.logged(LogCode.CONFIG_WARNING) if "entry point" in str(record)]
    assert len(logged) == warnings
    assert all("to its table" in str(record) for record in logged)


@pytest.mark.parametrize(("has_command", "warnings"), [(False, 1), (True, 0)])
@pytest.mark.parametrize("first_image", ["shop:1", "shop:2"])
async def test_new_cron_job_that_would_start_the_server_gets_one_warning(
    world, monkeypatch, has_command, warnings, first_image
):
    use_image(monkeypatch, SERVER, has_command)
    await world.start(service_table("shop"))

    job = '[service.shop.cron.report]\nschedule = "0 3 * * *"\ncommand = "report"'
    for image in (first_image, "shop:3"):
        await world.apply(service_table("shop", image=image) + job)
        await world.settle()

    logged = [record for record in world.logged(LogCode.CONFIG_WARNING) if "entry point" in str(record)]
    assert len(logged) == warnings
    assert all("ENTRYPOINT to CMD" in str(record) for record in logged)
