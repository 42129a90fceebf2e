"""How a load balancer gets its admin token, and what it tells its user about it."""

import random
import shlex
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from unittest import mock

import pytest
from structlog.testing import capture_logs

from loadbalancer.api.commands import COMMAND_PREFIX_VARIABLE
from loadbalancer.api.log_codes import LogCode
from loadbalancer.app.admin_token import adopt_token, advise_on_dashboard, set_up_access
from loadbalancer.config.loader.sources import load_configuration
from loadbalancer.config.options.global_options import IN_IMAGE_VARIABLE
from loadbalancer.config.services import Configuration, ServiceSettings
from loadbalancer.config.settings import Settings
from loadbalancer.config.token_files import generate_token, get_token_file, load_token
from loadbalancer.platform.control.process_context import BalancerProcessContext
from loadbalancer.proxy.services.registry import ServiceRegistry
from loadbalancer.util.shutdown import ShutdownController
from tests.support.admin.credentials import TOKEN
from tests.support.harness import WAIT_TIMEOUT

ORIGIN = "http://127.0.0.1:5000"


@pytest.fixture(autouse=True)
def file(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    return get_token_file(tmp_path / "loadbalancer", "shop")


@pytest.fixture
async def start():
    """Yield a function that returns the context of a load balancer with its access set up."""

    def create_context(**options):
        settings, rng = Settings(fleet="shop", **options), random.Random(0)
        configuration = Configuration(settings, (ServiceSettings("default", settings),), mock.Mock())
        context = BalancerProcessContext(configuration, settings, ServiceRegistry((), rng), shutdown, rng)
        set_up_access(context)
        return context

    with closing(ShutdownController()) as shutdown:
        yield create_context


def get_token(context):
    return context.admin_access.token.get_secret_value()


def test_a_generated_token_is_withheld_from_static_files_and_uploads(start, file):
    context = start()
    assert get_token(context) == load_token(file)
    assert file in context.withheld_files


def test_only_a_unix_socket_needs_no_token(start, file):
    assert start(admin_listen="unix:/run/lb.sock").admin_access.token is None
    assert not file.exists()

    assert start(admin_listen="127.0.0.1:5001").admin_access.is_generated


@pytest.mark.parametrize(("token", "warnings"), [("sesame", 1), (TOKEN, 0), (" ", 0)])
def test_only_a_short_token_is_warned_about(start, token, warnings):
    with capture_logs() as records:
        start(admin_token=token)

    assert [record["code"] for record in records] == warnings * [LogCode.ADMIN_API_EXPOSED]


def test_a_standby_keeps_the_token_of_its_leader_across_a_restart(start):
    context, token = start(), generate_token()
    adopt_token(context, token)
    adopt_token(context, "")  # The next leader was given a token.

    assert get_token(context) == get_token(start()) == token


def test_a_standby_keeps_its_given_token(start, file):
    context = start(admin_token=TOKEN)
    adopt_token(context, generate_token())

    assert get_token(context) == TOKEN
    assert not file.exists()


def test_a_standby_that_cannot_save_the_token_uses_it_and_warns_once(start, file):
    context, token = start(), generate_token()
    file.unlink()
    file.mkdir()

    with capture_logs() as records:
        for _ in range(2):
            adopt_token(context, token)

    assert get_token(context) == token
    assert [record["code"] for record in records] == [LogCode.ADMIN_TOKEN_NOT_SAVED]
    assert "admin-token" in advise_on_dashboard(context, ORIGIN)


@pytest.mark.parametrize(
    ("options", "origin", "advice"),
    [
        ({}, ORIGIN, "run `loadbalancer dashboard`"),
        ({}, "https://127.0.0.1:443", "run `loadbalancer dashboard --url https://127.0.0.1:443 --insecure`"),
        ({"tls_local": True}, "https://localhost", "run `loadbalancer dashboard --url https://localhost`"),
        ({}, None, ""),
        ({"admin_token": TOKEN}, ORIGIN, ""),
    ],
)
def test_the_advice_opens_the_dashboard(start, options, origin, advice):
    assert advise_on_dashboard(start(**options), origin) == advice


@pytest.mark.parametrize("prefix", ["docker compose exec lb", ""])
def test_in_the_image_the_advice_needs_only_docker(start, file, monkeypatch, prefix):
    monkeypatch.setenv(IN_IMAGE_VARIABLE, "1")
    monkeypatch.setenv(COMMAND_PREFIX_VARIABLE, prefix)

    advice = advise_on_dashboard(start(), ORIGIN)
    command = shlex.split(advice.rpartition(": ")[2])
    assert advice.startswith(f"{ORIGIN}/lb/ ")
    assert command == [*(prefix or f"docker exec {socket.gethostname()}").split(), "cat", str(file)]


def test_a_file_with_other_text_gets_a_new_token(file):
    load_token(file)
    file.write_text("# the admin token of this fleet goes here\n")

    assert load_token(file).isalnum()


def test_load_balancers_that_start_together_get_one_token(file):
    together = threading.Barrier(8)

    def load(_):
        together.wait(WAIT_TIMEOUT)
        return load_token(file)

    with ThreadPoolExecutor(together.parties) as pool:
        assert set(pool.map(load, range(together.parties))) == {load_token(file)}


@pytest.mark.parametrize("token", [TOKEN, "${TOKEN}"])
def test_admin_guests_has_no_effect_with_a_given_token(token):
    notices = []
    configuration = load_configuration({"admin_guests": True, "admin_token": token}, None, {}, notices)

    assert ("no guests" in str([*notices, *configuration.warnings])) is (token == TOKEN)
