"""Configuration of multiple services by tables and environment variables."""

import asyncio
from pathlib import Path

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.loader.option_origins import SettingsError
from loadbalancer.config.loader.sources import load_configuration
from loadbalancer.config.services import Configuration
from loadbalancer.platform.control.process_context import reload_configuration
from tests.support.assertions import assert_mentions, expect_error

TWO_SERVICES = """
port = 443
image = "shop:2"

[service.api]
image = "api:7"
host = ["example.com", "*.Example.org"]
path = "/api/"
strip-path = true
replicas = 5
"""


def load_config(tmp_path: Path, text: str, **environ: str) -> Configuration:
    file = tmp_path / "lb.toml"
    file.write_text(text)
    return load_configuration({"backend": "docker"}, file, environ)


def test_table_defines_service(tmp_path: Path) -> None:
    default, api = load_config(tmp_path, TWO_SERVICES).services
    assert (default.name, default.settings.image, default.settings.replicas) == ("default", "shop:2", 3)
    assert (api.name, api.settings.image, api.settings.replicas) == ("api", "api:7", 5)
    assert api.routes == [("example.com", "/api"), ("*.example.org", "/api")]
    assert api.strip_path
    assert (api.settings.port, api.settings.fleet) == (443, "default.api")


def test_no_default_service_with_only_tables(tmp_path: Path) -> None:
    several = load_config(tmp_path, "port = 80\n[service.api]\n[service.web]\npath = '/web'")
    assert [(one.name, one.has_replicas) for one in several.services] == [
        ("default", False),
        ("api", True),
        ("web", True),
    ]
    assert load_config(tmp_path, "port = 80").services[0].has_replicas


def test_warns_when_variable_creates_default_service(tmp_path: Path) -> None:
    file = tmp_path / "lb.toml"
    for top, told in (("port = 80", 1), ("image = 'shop:2'", 0)):
        file.write_text(f"{top}\n[service.api]\nhost = 'a.example'")
        notes: list[str] = []
        read = load_configuration({"backend": "docker"}, file, {"LB_HEARTBEAT_PATH": "/healthz"}, notes)
        assert [one.has_replicas for one in read.services] == [True, True]
        assert len(notes) == told
        for note in notes:
            assert_mentions(note, "LB_HEARTBEAT_PATH", "default")


def test_variables_define_services(tmp_path: Path) -> None:
    variables = {
        "LB_SERVICE_API_V2_HOST": "a.example\nb.example",
        "LB_SERVICE_API_V2_MAX_REPLICAS": "7",
        "LB_SERVICE_API_MAX_REPLICAS": "8",
    }
    services = {one.name: one for one in load_config(tmp_path, TWO_SERVICES, **variables).services}
    assert list(services) == ["default", "api", "api-v2"]
    assert services["api-v2"].hosts == ("a.example", "b.example")
    assert [services[name].settings.max_replicas for name in ("api", "api-v2")] == [8, 7]


def test_variable_sets_the_longest_option_that_fits(tmp_path: Path) -> None:
    text = '[service.docs]\nhost = "docs"\n[service.docs-release]\nhost = "release"'
    _, *services = load_config(tmp_path, text, LB_SERVICE_DOCS_RELEASE_COMMAND="true").services
    assert [service.name for service in services if service.settings.release_command] == ["docs"]


def test_variables_override_file(tmp_path: Path) -> None:
    variables = {"HOST": "other.example", "PATH": "/v2", "STRIP_PATH": "false", "REPLICAS": "2"}
    _, api = load_config(
        tmp_path, TWO_SERVICES, **{f"LB_SERVICE_API_{key}": text for key, text in variables.items()}
    ).services
    assert (api.routes, api.strip_path, api.settings.replicas) == ([("other.example", "/v2")], False, 2)


@pytest.mark.parametrize(
    ("text", "code", "values"),
    [
        ("[service.api]\nreplica = 5", ErrorCode.UNKNOWN_OPTION, ["replica", "[service.api]", "replicas"]),
        ("replica = 5", ErrorCode.UNKNOWN_OPTION, ["replica", "lb.toml", "replicas"]),
        ("[service.api]\nport = 80", ErrorCode.MISPLACED_OPTION, ["port", "lb.toml"]),
        (
            "[service.api]\nreplicas = 'x'",
            ErrorCode.INVALID_OPTION,
            ["replicas", "[service.api]", "'x'"],
        ),
        ("[service.api]\nhost = 'http://a'", ErrorCode.INVALID_OPTION, ["host", "lb.toml", "http://a"]),
        ("[service.api]\npath = 'api'", ErrorCode.INVALID_OPTION, ["path", "lb.toml", "'api'"]),
        ("[service.API]", ErrorCode.INVALID_SERVICE_NAME, ["API"]),
        ("[service.default]", ErrorCode.INVALID_SERVICE_NAME, ["default"]),
        (
            "[service.a]\n[service.b]\npath='/'",
            ErrorCode.INVALID_OPTION,
            ["a", "b", "/"],
        ),
        ("service = 3", ErrorCode.INVALID_CONFIG_FILE, ["service"]),
        ("[sevice.api]", ErrorCode.UNKNOWN_OPTION, ["sevice", "service"]),
        ("[service.api]\nhost = ''", ErrorCode.INVALID_OPTION, ["host", "''"]),
        ("[service.api]\npath = '/lb/api'", ErrorCode.RESERVED_PATH, ["path", "/lb/api"]),
    ],
)
def test_error_names_option_and_source(tmp_path: Path, text: str, code: ErrorCode, values: list[str]) -> None:
    with expect_error(SettingsError, code, *values):
        load_config(tmp_path, text)


def test_rejects_unknown_service_variable(tmp_path: Path) -> None:
    with expect_error(SettingsError, ErrorCode.UNKNOWN_OPTION, "LB_SERVICE_API_IMAG"):
        load_config(tmp_path, "", LB_SERVICE_API_IMAG="x")


@pytest.mark.parametrize("text", ["", "port = 443", "[service]"])
def test_reload_rejects_empty_file(tmp_path: Path, text: str) -> None:
    """An editor or a full disk may have cut it off. The sample service must not take the place of all."""
    running = load_config(tmp_path, TWO_SERVICES)
    (tmp_path / "lb.toml").write_text(text)
    with expect_error(SettingsError, ErrorCode.EMPTY_CONFIG_FILE):
        asyncio.run(reload_configuration(running, None))
    sample = load_config(tmp_path, text)
    assert asyncio.run(reload_configuration(sample, None)).services == sample.services
