"""The warnings about a guide's keys in a Compose project. Each appears only in the change that causes it."""

from pathlib import Path
from unittest import mock

import pytest

from loadbalancer.cli.client import containers
from loadbalancer.cli.compose.checks.side_effects import check_side_effects
from loadbalancer.cli.compose.reading import tables
from loadbalancer.cli.compose.reading.plan import build_plan
from loadbalancer.cli.output.consent import Consent
from loadbalancer.cli.project.deployment import ProjectDeployment
from loadbalancer.config.request_settings import RequestSettings
from loadbalancer.config.service_spec import ServiceVersion
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.platform.state.version_settings import VersionSettings
from tests.support.harness import LoadBalancer, free_port, loadbalancer
from tests.support.middleware_rig import ANN_ENTRY

HTTPS = {"tls-local": True, "host": "shop.test"}


def read(directory, settings, *others, environment=None):
    services = {name: {"image": name} for name in others}
    services["web"] = {"image": "shop", "ports": [{"target": 8000}], "environment": environment or {}}
    plan = build_plan({"name": "shop", "services": services, "x-loadbalancer": settings}, {"web": ()}, {}, {})
    return plan, plan.webs[0], tables.read_table(plan, plan.webs[0], str(directory))


def deploy(plan, web, table):
    """Return the state in which the table has been deployed."""
    env = [f"{name}={value}" for name, value in plan.model["services"]["web"]["environment"].items()]
    template = table.raw.container_template
    tables.set_templates(table, web, {"web": template | {"Config": {"Image": "shop", "Env": env}}})

    version = ServiceVersion(number=1, spec=tables.load_spec(plan, web, table))
    options = {
        name: table.options[name] for name in table.options.keys() & {"allow", "basic_auth", "private"}
    }
    settings = VersionSettings(effective=RequestSettings(options=options))
    return DesiredService(versions=(version,), current=1, settings={1: settings})


@pytest.mark.parametrize(
    "settings", [{"basic-auth": [ANN_ENTRY]}, {"allow": ["192.0.2.1"]}, {"private": ["/internal"]}]
)
def test_new_access_control_names_the_services_that_it_may_lock_out(tmp_path, settings):
    before = deploy(*read(tmp_path, {}, "mailer"))
    edited = read(tmp_path, {**settings, "trusted-proxies": []}, "mailer", "postgres", "nginx")

    (notice,) = check_side_effects(*edited, before)
    assert "from mailer must" in notice
    assert next(iter(settings)) in notice
    assert not check_side_effects(*edited, deploy(*edited))


@pytest.mark.parametrize(
    ("settings", "others"),
    [
        ({"allow": ["192.0.2.1"]}, ["postgres"]),
        ({"allow": ["192.0.2.1"], **HTTPS}, ["mailer"]),
        ({"route": {"/admin": {"allow": ["192.0.2.1"]}}}, ["mailer"]),
    ],
)
def test_control_that_no_service_meets_gets_no_notice(tmp_path, settings, others):
    assert not check_side_effects(*read(tmp_path, settings, *others), None)


def test_env_file_names_the_variables_that_it_overrides(tmp_path):
    (tmp_path / ".env").write_text("MODE=development\nSAME=1\nNEW=1\n")
    environment = {"MODE": "production", "SAME": "1", "INLINE": "1"}
    settings = {"env-file": ".env", "env": {"INLINE": "2"}}
    edited = read(tmp_path, settings, environment=environment)

    (notice,) = check_side_effects(*edited, deploy(*read(tmp_path, {}, environment=environment)))
    assert "value of MODE;" in notice
    assert "development" not in notice

    # A later edit of `environment` has no effect, which is news again.
    saved = deploy(*edited)
    assert not check_side_effects(*edited, saved)
    assert check_side_effects(*read(tmp_path, settings, environment=environment | {"MODE": "staging"}), saved)


@pytest.mark.parametrize(
    ("settings", "keys", "planned", "previewed"),
    [
        ({"host": "a.test"}, ["heartbeat-host", "host"], ["host"], ["host"]),
        ({"host": "a.test"}, ["heartbeat-host"], ["heartbeat-host"], ["heartbeat-host"]),
        (
            {"heartbeat-host": "a.test"},
            ["heartbeat-host", "host"],
            ["heartbeat-host", "host"],
            ["heartbeat-host", "host"],
        ),
        ({"replicas": 2}, ["update-order", "replicas"], ["replicas"], ["replicas"]),
        ({}, ["update-order"], ["update-order"], []),
        ({"update-order": "stop-first"}, ["update-order"], ["update-order"], ["update-order"]),
    ],
)
def test_plan_omits_a_key_that_only_follows_from_another(
    tmp_path, capsys, settings, keys, planned, previewed
):
    _, _, table = read(tmp_path, settings)
    edits = [{"key": key, "action": "update"} for key in keys]
    change = {"service": "web", "action": "update", "keys": keys, "fields": [], "edits": edits}
    result = {"plan": {"changes": [change], "notes": []}, "uploads": [], "dropped": []}

    def format_line(names):
        return f"web: {', '.join(f'{name} (changed)' for name in names)}\n" if names else ""

    deployment = ProjectDeployment("shop", [table], ["web"], mock.MagicMock(), Consent(yes=False))
    with mock.patch.object(deployment, "_send", return_value=result):
        deployment.print_plan(builds=False)
        assert capsys.readouterr().out == format_line(planned)

        deployment.preview_settings(prints_keys=True)
        assert capsys.readouterr().out == format_line(previewed)


@pytest.mark.slow
def test_lb_toml_that_hides_a_compose_project_gets_a_warning(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    (tmp_path / "shop/public").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "shop")
    Path("public/index.html").write_text("shop")
    Path("lb.toml").write_text('[service.shop]\nfolder = "."\nstatic = "public"\n')

    def is_warned(port):
        return "x-loadbalancer" in loadbalancer("up", "--url", f"http://127.0.0.1:{port}").stderr

    assert not is_warned(free_port())
    containers.remember_project("shop")
    assert is_warned(free_port())

    with LoadBalancer("--backend", "process", "--empty", replicas=None) as lb:
        assert is_warned(lb.port)
        assert not is_warned(lb.port)
