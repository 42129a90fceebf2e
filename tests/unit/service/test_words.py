"""The forms of `docker run`: what they mean, and the sentences for what they are not."""

from pathlib import Path
from typing import Any

import pytest

from loadbalancer.cli.sources import SettingsError, load
from loadbalancer.fleet.backends.refusals import explain
from loadbalancer.service.version import ServiceSpec
from loadbalancer.service.words import format_memory, parse_memory, resolve_environment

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
def test_units_of_memory(text: str, size: int) -> None:
    assert parse_memory(text) == size
    assert parse_memory(format_memory(size)) == size


def test_the_last_value_of_a_variable_counts_and_a_name_passes_our_own_value_on() -> None:
    given = ("A=1", "B", "C", "A=x=y", "D=")
    assert resolve_environment(given, {"B": "ours"}) == (("A", "x=y"), ("B", "ours"), ("D", ""))


@pytest.mark.parametrize(
    ("options", "toml", "environ", "sentence"),
    [
        ({"image": "Not A Name"}, "", {}, "--image: 'Not A Name' must be the name of an image"),
        ({"memory": "12 apples"}, "", {}, "--memory: '12 apples' must be a number of bytes with a unit"),
        ({"memory": "9" * 400}, "", {}, "must be a number of bytes with a unit"),
        ({"memory": "99999999999999p"}, "", {}, "--memory: '99999999999999p' must be less than 8192p"),
        ({"memory": "8192p"}, "", {}, "--memory: '8192p' must be less than 8192p"),
        ({"memory": "\u0666\u0664m"}, "", {}, "must be a number of bytes with a unit"),
        ({"memory": "1." + "9" * 400 + "g"}, "", {}, "must be a number of bytes with a unit"),
        ({"cpus": "1e300"}, "", {}, "--cpus: '1e300' should be less than or equal to 1000000"),
        ({"pids_limit": "9" * 19}, "", {}, "should be less than 9223372036854775808"),
        ({"volume": ("x1:/..",)}, "", {}, "--volume: 'x1:/..' must be SOURCE:TARGET"),
        ({"volume": ("x1:/a/./..//",)}, "", {}, "must be SOURCE:TARGET"),
        ({"tmpfs": ("/a/..",)}, "", {}, "--tmpfs: '/a/..' must be a path that begins with /"),
        ({"tmpfs": ("//:size=1m",)}, "", {}, "must be a path that begins with /"),
        ({"volume": ("a1:/d", "b1:/a/../d")}, "", {}, "--volume: /d may be mounted only once"),
        ({"memory": "1m"}, "", {}, "--memory: '1m' must be at least 6m"),
        ({"cpus": "-1"}, "", {}, "--cpus: '-1' should be greater than or equal to 0"),
        ({"pids_limit": "many"}, "", {}, "--pids-limit: 'many' is not a whole number"),
        ({"volume": ("data",)}, "", {}, "--volume: 'data' must be SOURCE:TARGET"),
        ({"volume": ("data:/",)}, "", {}, "--volume: 'data:/' must be SOURCE:TARGET"),
        ({"volume": ("data:here",)}, "", {}, "TARGET begins with /"),
        ({"volume": ("data:/d:readonly",)}, "", {}, "must end with ro or rw, and 'readonly' is neither"),
        ({"volume": ("my data:/d",)}, "", {}, "must name a folder by a path"),
        ({"volume": ("a1:/d", "b1:/d/")}, "", {}, "--volume: /d may be mounted only once"),
        ({"volume": ("a1:/d",), "tmpfs": ("/d",)}, "", {}, "--volume: /d may be mounted only once"),
        ({"tmpfs": ("run",)}, "", {}, "--tmpfs: 'run' must be a path that begins with /"),
        ({"user": "a:b:c"}, "", {}, "--user: 'a:b:c' must be USER or USER:GROUP"),
        ({"label": ("loadbalancer.fleet=x",)}, "", {}, "must not begin with loadbalancer."),
        ({"network": ("host",)}, "", {}, "--network: 'host' cannot be used"),
        ({"pull": "often"}, "", {}, "--pull: 'often' should be 'never', 'missing' or 'always'"),
        ({"env": ("=secret",)}, "", {}, "--env: the given value must be NAME=VALUE, or NAME"),
        ({"env": ("A=1", "PORT=secret")}, "", {}, "--env: the given value must leave PORT alone"),
        ({}, "", {"LB_ENV": "A=1\nB C=secret"}, "LB_ENV: the given value must have a name without spaces"),
        ({}, "[env]\nA = true", {}, "the given value must have texts as values, in quotes, and that of A"),
        ({"env_file": ("/no/such/file",)}, "", {}, "--env-file: cannot read /no/such/file: No such file"),
        ({"backend": "process", "memory": "64m"}, "", {}, "--memory: needs containers: --backend docker"),
        ({"backend": "process"}, "user = 'a'", {}, "user in "),
    ],
)
def test_an_impossible_value_is_named_and_no_secret_is_shown(
    tmp_path: Path, options: dict[str, Any], toml: str, environ: dict[str, str], sentence: str
) -> None:
    config = tmp_path / "lb.toml"
    config.write_text(toml)
    with pytest.raises(SettingsError) as refused:
        load({**DOCKER, **options}, config, environ)
    assert sentence in str(refused.value)
    assert "secret" not in str(refused.value)
    assert "\n" not in str(refused.value)


@pytest.mark.parametrize(
    "name", ["command", "image", "user", "fleet", "memory", "webhook", "admin_token", "tls_cert", "host"]
)
@pytest.mark.parametrize("source", ["options", "environment", "file"])
def test_a_value_that_is_no_text_is_refused(tmp_path: Path, name: str, source: str) -> None:
    """Python reads an invalid byte of the command line or the environment as half of a surrogate pair."""
    (tmp_path / "lb.toml").write_text(rf'{name} = "secret\u0000"' if source == "file" else "")
    options = {name: "secret\udcff"} if source == "options" else {}
    environ = {f"LB_{name.upper()}": "secret\udcff"} if source == "environment" else {}
    with pytest.raises(SettingsError, match="the given value must be text in UTF-8, without NUL") as refused:
        load(DOCKER | options, tmp_path / "lb.toml", environ)
    assert "secret" not in str(refused.value)


@pytest.mark.parametrize("name", ["env", "label", "volume", "tmpfs", "network", "private"])
def test_an_option_with_several_values_has_only_texts(tmp_path: Path, name: str) -> None:
    sentence = "the given value must be text in UTF-8, without NUL"
    for value in ('["a", "a\\u0000=b"]', '{A = "\\u0000"}', '{"A\\u0000" = "1"}'):
        (tmp_path / "lb.toml").write_text(f"{name} = {value}")
        with pytest.raises(SettingsError, match=sentence):
            load(DOCKER, tmp_path / "lb.toml", {})
    with pytest.raises(SettingsError, match=f"--{name}: {sentence}"):
        load(DOCKER | {name: ("a", "\udcff")}, None, {})


def test_a_variable_whose_passed_on_value_is_no_text_is_refused() -> None:
    with pytest.raises(SettingsError, match="--env: the value of A must be text in UTF-8, without NUL"):
        load({"env": ("A",)}, None, {"A": "secret\udcff"})


@pytest.mark.parametrize("source", ["options", "environment", "table", "list"])
def test_every_source_gives_the_same_service(tmp_path: Path, source: str) -> None:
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
    spec = load({**DOCKER, **options}, config, environ).service_spec()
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
def test_a_refusal_of_the_engine_names_the_option(spec: ServiceSpec, message: str, sentence: str) -> None:
    assert explain(message, spec) == sentence
