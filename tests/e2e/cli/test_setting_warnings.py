"""What the commands say about suspect settings, and what the patterns of `private` block."""

import signal

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.assertions import assert_mentions
from tests.support.harness import LoadBalancer, loadbalancer, request
from tests.support.http2_client import Http2TestClient


@pytest.mark.parametrize(("command", "dry_run"), [(["up"], "--dry-run"), (["apply", "lb.toml"], "--check")])
def test_a_warning_refuses_nothing(tmp_path, monkeypatch, command, dry_run):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "site").mkdir()
    (tmp_path / "site/index.html").write_text("home")

    with LoadBalancer(replicas=1) as lb:
        env = {"LB_URL": f"http://127.0.0.1:{lb.port}"}

        def run(keys, *options):
            table = f"[service.shop]\npath = '/shop'\nstatic = '{tmp_path}/site'\n"
            (tmp_path / "lb.toml").write_text(table + keys)
            result = loadbalancer(*command, *options, env=env)
            assert result.returncode == 0, result.stderr
            return result.stderr.splitlines()

        for options in ([dry_run], []):
            assert sum(line.startswith("warning: sticky") for line in run('sticky = "off"', *options)) == 1

        status = loadbalancer("status", env=env)
        assert status.returncode == 0
        assert "no switch" not in status.stdout


@pytest.fixture
def change(tmp_path, monkeypatch):
    """Return a function that writes services into the file of a project, and runs a command there."""
    (tmp_path / "site").mkdir()
    (tmp_path / "site/index.html").write_text("home")

    with LoadBalancer("--backend", "process", "--empty", replicas=None) as lb:

        def run(command, project="shop", status=0, **services):
            folder = tmp_path / project
            folder.mkdir(exist_ok=True)
            monkeypatch.chdir(folder)
            tables = (
                f"[service.{name}]\nstatic = '{tmp_path}/site'\n{keys}\n" for name, keys in services.items()
            )
            (folder / "lb.toml").write_text("".join(tables))

            result = loadbalancer(*command.split(), env={"LB_URL": f"http://127.0.0.1:{lb.port}"})
            assert result.returncode == status, result.stderr
            return result.stderr.splitlines()

        yield run


@pytest.mark.parametrize("command", ["up", "apply lb.toml"])
def test_a_new_service_on_a_protected_host_must_be_public(change, command):
    shop = "host = 'shop.test'\nallow = '192.0.2.1'"
    reports = "host = 'shop.test'\npath = '/reports'"
    change(command, shop=shop)

    error = "".join(change(f"{command} --yes", status=1, shop=shop, reports=reports))
    assert_mentions(error, "shop.test/reports", "public = true")

    change(command, shop=shop, reports=f"public = true\n{reports}")


def test_down_asks_about_a_path_that_falls_to_an_open_service(change):
    services = {
        "shop": "host = 'shop.test'",
        "admin": "host = 'shop.test'\npath = '/admin'\nallow = '192.0.2.1'",
    }
    change("up", **services)

    assert "shop.test/admin" in "".join(change("down admin", status=1, **services))
    assert "shop.test/admin" in "".join(change("down admin --yes", **services))


@pytest.mark.parametrize("command", ["up", "apply lb.toml"])
def test_a_shared_sticky_cookie_gets_one_warning(change, command):
    lines = change(command, shop="path = '/shop'\nsticky = 'lb'", api="path = '/api'\nsticky = 'lb'")
    assert sum("api and shop" in line for line in lines) == 1

    assert "api, blog and shop" in "".join(change("up", "blog", blog="path = '/blog'\nsticky = 'lb'"))
    assert "sticky" not in "".join(change("up", "wiki", wiki="path = '/wiki'"))


def test_patterns_block_visitors_but_no_heartbeat_and_no_admin_request(tmp_path):
    file = tmp_path / "server.toml"
    file.write_text('private = ["/**/.*", "/h*", "/l*", "/r*"]\nsticky = "off"')

    with LoadBalancer("--config", str(file), replicas=1) as lb, Http2TestClient(lb.port) as client:
        for path in ("/home", "/heartbeat", "/%68ome", "//home", "/./home", "/a/../home"):
            headers = {":method": "GET", ":scheme": "http", ":authority": "localhost", ":path": path}
            assert client.read_response(client.send_request([*headers.items()]))[0] == 404
            assert request(lb.port, "GET", path).status == 404

        assert request(lb.port, "GET", "/rep").status == 200
        assert request(lb.port, "GET", "/lb/health").status == 200

        lb.wait_for(LogCode.READY)
        assert "off" in lb.wait_for(LogCode.CONFIG_WARNING)["reason"]

        lb.process.send_signal(signal.SIGHUP)
        assert "off" in lb.wait_for(LogCode.CONFIG_WARNING, count=2)["reason"]
