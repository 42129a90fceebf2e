"""The sources of options, options that may be given more than once, and options that need others."""

from pathlib import Path
from typing import Any

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.loader.option_origins import SettingsError
from loadbalancer.config.loader.sources import load_settings as load
from loadbalancer.config.settings import SECRET_OPTIONS, Settings
from tests.support.assertions import assert_mentions, expect_error
from tests.support.settings import load_settings

NETWORKS = ("10.0.0.0/8", "2001:db8::/32")


@pytest.mark.parametrize(
    ("options", "toml", "environ"),
    [
        ({"trusted_proxies": NETWORKS}, "", {}),
        ({"trusted_proxies": ()}, "", {"LB_TRUSTED_PROXIES": "10.0.0.0/8\n2001:db8::/32"}),
        ({}, "", {"LB_TRUSTED_PROXIES": "\n  10.0.0.0/8 \r\n\n2001:db8::/32\n"}),
        ({}, 'trusted-proxies = ["10.0.0.0/8", "2001:db8::/32"]', {}),
        ({"trusted_proxies": NETWORKS}, 'trusted_proxies = ["::1"]', {"LB_TRUSTED_PROXIES": "127.0.0.1"}),
        ({}, 'trusted_proxies = ["::1"]', {"LB_TRUSTED_PROXIES": "\n".join(NETWORKS)}),
    ],
)
def test_every_source_accepts_lists(
    tmp_path: Path, options: dict[str, Any], toml: str, environ: dict[str, str]
) -> None:
    assert load_settings(options, toml, environ, folder=tmp_path).trusted_proxies == NETWORKS


@pytest.mark.parametrize(
    ("options", "toml", "environ", "files"),
    [
        ({}, 'tls-cert = "a b.pem"\ntls-key = "a b.pem"', {}, ("a b.pem",)),
        ({}, 'tls-cert = ["a", "b"]\ntls-key = ["a", "b"]', {}, ("a", "b")),
        ({}, "", {"LB_TLS_CERT": "a", "LB_TLS_KEY": "a"}, ("a",)),
        ({}, "", {"LB_TLS_CERT": "a\nb", "LB_TLS_KEY": "a\nb"}, ("a", "b")),
        ({"tls_cert": ("",), "tls_key": ("",)}, "", {}, ()),
    ],
)
def test_single_certificate_needs_no_list(
    tmp_path: Path, options: dict[str, Any], toml: str, environ: dict[str, str], files: tuple[str, ...]
) -> None:
    found = load_settings(options, toml, environ, folder=tmp_path)
    assert found.tls_cert == found.tls_key == files


def test_reads_file_with_bom(tmp_path: Path) -> None:
    assert load_settings(toml="\ufeffreplicas = 5\r\n", folder=tmp_path).replicas == 5


def test_rejects_duplicate_option(tmp_path: Path) -> None:
    with expect_error(SettingsError, ErrorCode.DUPLICATE_OPTION, "start-timeout", "start_timeout"):
        load_settings(toml="start-timeout = 5\nreplicas = 1\nstart_timeout = 6", folder=tmp_path)


@pytest.mark.parametrize(
    ("name", "value"), [("image", "shop:3"), ("replica_port", "8080"), ("network", "front")]
)
def test_warns_about_container_options_without_containers(name: str, value: str) -> None:
    notes: list[str] = []
    load({"backend": "process"}, None, {f"LB_{name.upper()}": value}, notes)
    (note,) = notes
    assert_mentions(note, f"LB_{name.upper()}", "--backend docker")


def test_list_option_defaults_to_empty(tmp_path: Path) -> None:
    assert load_settings(folder=tmp_path).trusted_proxies == ()
    assert (
        load_settings(
            {"trusted_proxies": ()}, environ={"LB_TRUSTED_PROXIES": ""}, folder=tmp_path
        ).trusted_proxies
        == ()
    )


def test_options_round_trip_to_worker() -> None:
    before = Settings.model_validate({"trusted_proxies": NETWORKS, "proxy_protocol": True})
    assert Settings.model_validate(before.dump_for_proxy_process()) == before


def test_secrets_are_not_sent_to_worker() -> None:
    secrets = {"admin_token": "geheim", "webhook": "http://user:geheim@h/x", "env": ("A=geheim",)}
    given = Settings.model_validate({"replicas": 5, **secrets}).dump_for_proxy_process()
    assert Settings.model_validate(given) == Settings.model_validate({"replicas": 5})


@pytest.mark.parametrize(
    ("options", "toml", "environ", "code", "values"),
    [
        (
            {"trusted_proxies": ("10.0.0.0/33",)},
            "",
            {},
            ErrorCode.INVALID_OPTION,
            ["--trusted-proxies", "10.0.0.0/33"],
        ),
        (
            {"trusted_proxies": (NETWORKS[0], "")},
            "",
            {},
            ErrorCode.INVALID_OPTION,
            ["--trusted-proxies", "''"],
        ),
        (
            {},
            "",
            {"LB_TRUSTED_PROXIES": "::1\nproxy"},
            ErrorCode.INVALID_OPTION,
            ["LB_TRUSTED_PROXIES", "'proxy'"],
        ),
        ({}, "trusted-proxies = [5]", {}, ErrorCode.INVALID_OPTION, ["trusted-proxies", "lb.toml", "5"]),
        ({}, "trusted-proxies = 5", {}, ErrorCode.INVALID_OPTION, ["trusted-proxies", "lb.toml", "5"]),
        (
            {"proxy_protocol": True},
            "",
            {},
            ErrorCode.MISSING_OPTION,
            ["--proxy-protocol", "--trusted-proxies"],
        ),
        (
            {},
            "",
            {"LB_PROXY_PROTOCOL": "1"},
            ErrorCode.MISSING_OPTION,
            ["LB_PROXY_PROTOCOL", "--trusted-proxies"],
        ),
        (
            {"upstream_protocol": "h2c", "members_path": "/m"},
            "",
            {},
            ErrorCode.CONFLICTING_OPTIONS,
            ["--members-path", "h2c"],
        ),
        (
            {"heartbeat_grpc": "/"},
            "",
            {},
            ErrorCode.MISSING_OPTION,
            ["--heartbeat-grpc", "--upstream-protocol h2c"],
        ),
        (
            {"tunnel_idle_timeout": "-1"},
            "",
            {},
            ErrorCode.INVALID_OPTION,
            ["--tunnel-idle-timeout", "-1"],
        ),
    ],
)
def test_error_names_value_and_source(
    tmp_path: Path,
    options: dict[str, Any],
    toml: str,
    environ: dict[str, str],
    code: ErrorCode,
    values: list[str],
) -> None:
    with expect_error(SettingsError, code, *values) as raised:
        load_settings(options, toml, environ, folder=tmp_path)
    assert "\n" not in str(raised.value)


@pytest.mark.parametrize("source", ["command line", "environment", "file"])
@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("webhook", "ftp://user:geheim@h/x"),
        ("webhook", "http://user:geheim@h:99999/x"),
        ("webhook", "http://[::1/x?geheim"),
        ("env", "=geheim"),
        ("env", "PORT=geheim"),
    ],
)
def test_errors_do_not_leak_secrets(tmp_path: Path, source: str, name: str, value: str) -> None:
    given = (value,) if name == "env" else value
    options = {name: given} if source == "command line" else {}
    environ = {f"LB_{name.upper()}": value} if source == "environment" else {}
    toml = f"{name} = {list(given) if name == 'env' else repr(given)}" if source == "file" else ""
    with expect_error(SettingsError, ErrorCode.INVALID_OPTION) as raised:
        load_settings(options, toml, environ, folder=tmp_path)
    assert "geheim" not in str(raised.value)


@pytest.mark.parametrize(
    "host",
    ["a..b", "a" * 70, "a b", " a", "%ff", "a%20b", "a%00", ".a", "a.b" * 99, "a\\b", "[a]", "\xfc" * 70],
)
def test_rejects_invalid_webhook_host(tmp_path: Path, host: str) -> None:
    with expect_error(SettingsError, ErrorCode.INVALID_OPTION, "--webhook"):
        load_settings({"webhook": f"http://{host}/geheim"}, folder=tmp_path)


@pytest.mark.parametrize(
    "host", ["a", "a_b.example.", "127.0.0.1:80", "[::1]:80", "m\xfcnchen.de", "user:geheim@a", "a" * 63]
)
def test_accepts_valid_webhook_host(tmp_path: Path, host: str) -> None:
    assert load_settings({"webhook": f"http://{host}/x"}, folder=tmp_path).webhook is not None


def test_secret_options_are_derived_from_types() -> None:
    expected = {
        "admin_token",
        "metrics_token",
        "webhook",
        "env",
        "container_template",
        "basic_auth",
        "request_header",
    }
    assert expected == SECRET_OPTIONS


def test_variable_names_are_case_sensitive() -> None:
    assert load({}, None, {"LB_REPLICAS": "5", "lb_port": "6000", "PORT": "7000"}) == Settings.model_validate(
        {"replicas": 5}
    )
