"""Parsing and validation of options in the style of `docker run`."""

from pathlib import Path
from typing import Any

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.backends.docker.api_errors import explain_api_error
from loadbalancer.config.loader.option_origins import SettingsError
from loadbalancer.config.loader.sources import load_settings
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.config.values.validators import format_memory, parse_memory, resolve_environment
from tests.support.assertions import expect_error

DOCKER = {"backend": "docker"}


@pytest.mark.parametrize(
    ("text", "size"),
    [
        ("0", 0),
        ("64m", 64 << 20),
        ("64M", 64 << 20),
        ("64mb", 64 << 20),
        ("64MiB", 64 << 20),
        ("1.5g", 3 << 29),
        ("8388608", 8 << 20),
        ("8192k", 8 << 20),
        ("8388608b", 8 << 20),
    ],
)
def test_parses_memory_units(text: str, size: int) -> None:
    assert parse_memory(text) == size
    assert parse_memory(format_memory(size)) == size


def test_last_variable_wins_and_bare_name_inherits() -> None:
    given = ("A=1", "B", "C", "A=x=y", "D=")
    assert resolve_environment(given, {"B": "ours"}) == (("A", "x=y"), ("B", "ours"), ("D", ""))


@pytest.mark.parametrize(
    ("options", "toml", "environ", "code", "values"),
    [
        ({"image": "Not A Name"}, "", {}, ErrorCode.INVALID_OPTION, ["--image", "Not A Name"]),
        ({"memory": "12 apples"}, "", {}, ErrorCode.INVALID_OPTION, ["--memory", "12 apples"]),
        ({"memory": "9" * 400}, "", {}, ErrorCode.INVALID_OPTION, ["--memory"]),
        (
            {"memory": "99999999999999p"},
            "",
            {},
            ErrorCode.INVALID_OPTION,
            ["--memory", "99999999999999p", "8192p"],
        ),
        ({"memory": "8192p"}, "", {}, ErrorCode.INVALID_OPTION, ["--memory", "8192p"]),
        ({"memory": "\u0666\u0664m"}, "", {}, ErrorCode.INVALID_OPTION, ["--memory"]),
        ({"memory": "1." + "9" * 400 + "g"}, "", {}, ErrorCode.INVALID_OPTION, ["--memory"]),
        ({"cpus": "1e300"}, "", {}, ErrorCode.INVALID_OPTION, ["--cpus", "1e300", "1000000"]),
        ({"pids_limit": "9" * 19}, "", {}, ErrorCode.INVALID_OPTION, ["--pids-limit", "9223372036854775808"]),
        ({"volume": ("x1:/..",)}, "", {}, ErrorCode.INVALID_OPTION, ["--volume", "x1:/.."]),
        ({"volume": ("x1:/a/./..//",)}, "", {}, ErrorCode.INVALID_OPTION, ["--volume", "x1:/a/./..//"]),
        ({"tmpfs": ("/a/..",)}, "", {}, ErrorCode.INVALID_OPTION, ["--tmpfs", "/a/.."]),
        ({"tmpfs": ("//:size=1m",)}, "", {}, ErrorCode.INVALID_OPTION, ["--tmpfs", "//:size=1m"]),
        ({"volume": ("a1:/d", "b1:/a/../d")}, "", {}, ErrorCode.INVALID_VOLUME, ["--volume", "/d"]),
        ({"memory": "1m"}, "", {}, ErrorCode.INVALID_OPTION, ["--memory", "1m", "6m"]),
        ({}, "max-memory-restart = 500", {}, ErrorCode.INVALID_OPTION, ["500", '"400m"']),
        ({}, 'max-memory-restart = "500"', {}, ErrorCode.INVALID_OPTION, ["500m"]),
        ({}, 'max-memory-restart = "500Mi"', {}, ErrorCode.INVALID_OPTION, ["500Mi", "500m"]),
        ({"cpus": "-1"}, "", {}, ErrorCode.INVALID_OPTION, ["--cpus", "-1"]),
        ({"ulimit": ("nofile",)}, "", {}, ErrorCode.INVALID_OPTION, ["--ulimit", "nofile"]),
        ({"ulimit": ("files=1",)}, "", {}, ErrorCode.INVALID_OPTION, ["--ulimit", "files=1"]),
        ({"ulimit": ("nofile=2:1",)}, "", {}, ErrorCode.INVALID_OPTION, ["--ulimit", "nofile=2:1"]),
        ({"ulimit": ("core=-1:0",)}, "", {}, ErrorCode.INVALID_OPTION, ["--ulimit", "core=-1:0"]),
        ({"pids_limit": "many"}, "", {}, ErrorCode.INVALID_OPTION, ["--pids-limit", "many"]),
        ({"volume": ("data",)}, "", {}, ErrorCode.INVALID_OPTION, ["--volume", "data"]),
        ({"volume": ("data:/",)}, "", {}, ErrorCode.INVALID_OPTION, ["--volume", "data:/"]),
        ({"volume": ("data:here",)}, "", {}, ErrorCode.INVALID_OPTION, ["--volume", "data:here"]),
        (
            {"volume": ("data:/d:readonly",)},
            "",
            {},
            ErrorCode.INVALID_OPTION,
            ["--volume", "readonly", "ro", "rw"],
        ),
        ({"volume": ("my data:/d",)}, "", {}, ErrorCode.INVALID_OPTION, ["--volume", "my data"]),
        ({"volume": ("a1:/d", "b1:/d/")}, "", {}, ErrorCode.INVALID_VOLUME, ["--volume", "/d"]),
        ({"volume": ("a1:/d",), "tmpfs": ("/d",)}, "", {}, ErrorCode.INVALID_VOLUME, ["--volume", "/d"]),
        ({"tmpfs": ("run",)}, "", {}, ErrorCode.INVALID_OPTION, ["--tmpfs", "run"]),
        ({"user": "a:b:c"}, "", {}, ErrorCode.INVALID_OPTION, ["--user", "a:b:c"]),
        (
            {"label": ("loadbalancer.fleet=x",)},
            "",
            {},
            ErrorCode.INVALID_OPTION,
            ["--label", "loadbalancer.fleet=x"],
        ),
        ({"network": ("host",)}, "", {}, ErrorCode.INVALID_OPTION, ["--network", "host"]),
        (
            {"pull": "often"},
            "",
            {},
            ErrorCode.INVALID_OPTION,
            ["--pull", "often", "never", "missing", "always"],
        ),
        ({"env": ("=secret",)}, "", {}, ErrorCode.INVALID_OPTION, ["--env", "NAME=VALUE"]),
        ({"env": (" =secret",)}, "", {}, ErrorCode.INVALID_OPTION, ["--env", "or NAME"]),
        ({"env": ("A=1", "PORT=secret")}, "", {}, ErrorCode.INVALID_OPTION, ["--env", "PORT"]),
        ({}, "", {"LB_ENV": "A=1\nB C=secret"}, ErrorCode.INVALID_OPTION, ["LB_ENV", "'B'"]),
        ({"env": ("export A=secret",)}, "", {}, ErrorCode.INVALID_OPTION, ["'export'", "NAME=VALUE"]),
        ({}, "[env]\nA = true", {}, ErrorCode.INVALID_OPTION, ["env", "A"]),
        (
            {"env_file": ("/no/such/file",)},
            "",
            {},
            ErrorCode.INVALID_ENVIRONMENT,
            ["--env-file", "/no/such/file"],
        ),
        (
            {"backend": "process", "memory": "64m"},
            "",
            {},
            ErrorCode.UNSUPPORTED_BY_BACKEND,
            ["--memory", "--backend docker"],
        ),
        ({"backend": "process"}, "user = 'a'", {}, ErrorCode.UNSUPPORTED_BY_BACKEND, ["user", "lb.toml"]),
    ],
)
def test_rejects_invalid_value_without_leaking_secrets(
    tmp_path: Path,
    options: dict[str, Any],
    toml: str,
    environ: dict[str, str],
    code: ErrorCode,
    values: list[str],
) -> None:
    config = tmp_path / "lb.toml"
    config.write_text(toml)
    with expect_error(SettingsError, code, *values) as raised:
        load_settings({**DOCKER, **options}, config, environ)
    assert "secret" not in str(raised.value)
    assert "\n" not in str(raised.value)


@pytest.mark.parametrize(
    "name", ["command", "image", "user", "fleet", "memory", "webhook", "admin_token", "tls_cert", "host"]
)
@pytest.mark.parametrize("source", ["options", "environment", "file"])
def test_rejects_non_text_value(tmp_path: Path, name: str, source: str) -> None:
    """Python reads an invalid byte of the command line or the environment as half of a surrogate pair."""
    (tmp_path / "lb.toml").write_text(rf'{name} = "secret\u0000"' if source == "file" else "")
    options = {name: "secret\udcff"} if source == "options" else {}
    environ = {f"LB_{name.upper()}": "secret\udcff"} if source == "environment" else {}
    with expect_error(SettingsError, ErrorCode.INVALID_OPTION, "UTF-8", "NUL") as raised:
        load_settings(DOCKER | options, tmp_path / "lb.toml", environ)
    assert "secret" not in str(raised.value)


@pytest.mark.parametrize("name", ["env", "label", "volume", "tmpfs", "network", "private"])
def test_rejects_non_text_list_item(tmp_path: Path, name: str) -> None:
    for value in ('["a", "a\\u0000=b"]', '{A = "\\u0000"}', '{"A\\u0000" = "1"}'):
        (tmp_path / "lb.toml").write_text(f"{name} = {value}")
        with expect_error(SettingsError, ErrorCode.INVALID_OPTION, name, "NUL"):
            load_settings(DOCKER, tmp_path / "lb.toml", {})
    with expect_error(SettingsError, ErrorCode.INVALID_OPTION, f"--{name}", "UTF-8"):
        load_settings(DOCKER | {name: ("a", "\udcff")}, None, {})


def test_rejects_non_text_inherited_variable() -> None:
    with expect_error(SettingsError, ErrorCode.INVALID_ENVIRONMENT, "--env", "A", "UTF-8"):
        load_settings({"env": ("A",)}, None, {"A": "secret\udcff"})


@pytest.mark.parametrize("source", ["options", "environment", "table", "list"])
def test_all_sources_are_equivalent(tmp_path: Path, source: str) -> None:
    (tmp_path / "env").write_text("A=file\nC=3\n")
    several: dict[str, tuple[str, ...]] = {
        "env": ("A=1", "B"),
        "env_file": (str(tmp_path / "env"),),
        "volume": ("data:/data:ro", "./here:/there"),
        "label": ("team=shop",),
        "network": ("front", "back"),
    }
    options: dict[str, Any] = {}
    environ, toml = {"B": "ours"}, ""
    match source:
        case "options":
            options = several
        case "environment":
            environ |= {f"LB_{name.upper()}": "\n".join(values) for name, values in several.items()}
        case "list":
            toml = "".join(f"{name} = {list(values)}\n" for name, values in several.items())
        case "table":
            toml = f"env-file = '{tmp_path}/env'\nenv = ['A=1', 'B']\nvolume = {list(several['volume'])}\n"
            toml += "network = ['front', 'back']\n[label]\nteam = 'shop'\n"
    config = tmp_path / "lb.toml"
    config.write_text(toml)
    spec = load_settings({**DOCKER, **options}, config, environ).service_spec()
    assert dict(spec.env) == {"A": "1", "B": "ours", "C": "3"}
    assert spec.volumes == ("data:/data:ro", f"{Path.cwd()}/here:/there")
    assert spec.labels == (("team", "shop"),)
    assert spec.networks == ("front", "back")


@pytest.mark.parametrize(
    ("spec", "message", "sentence"),
    [
        (
            ServiceSpec(cpus=64),
            "Range of CPUs is from 0.01 to 2.00, as there are only 2 CPUs available",
            "--cpus: Range of CPUs is from 0.01 to 2.00, as there are only 2 CPUs available",
        ),
        (
            ServiceSpec(command="nope"),
            "failed to create shim: OCI runtime create failed: container_linux.go:380: starting container "
            'process caused: exec: "nope": executable file not found in $PATH: unknown',
            '--command: exec: "nope": executable file not found in $PATH',
        ),
        (ServiceSpec(), 'exec: "x": executable file not found', 'exec: "x": executable file not found'),
        (
            ServiceSpec(user="nobody2"),
            "unable to find user nobody2: no matching entries in passwd file",
            "--user: unable to find user nobody2: no matching entries in passwd file",
        ),
    ],
)
def test_engine_error_names_option(spec: ServiceSpec, message: str, sentence: str) -> None:
    assert explain_api_error(message, spec) == sentence
