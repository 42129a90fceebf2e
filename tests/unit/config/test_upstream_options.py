"""The options of a service whose servers run elsewhere."""

from pathlib import Path
from typing import Any

import pytest
import trustme

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.loader.option_origins import SettingsError
from loadbalancer.config.loader.sources import load_configuration
from loadbalancer.config.settings import Settings
from loadbalancer.config.upstream_options import make_origin


def load(**options: Any) -> Settings:
    return load_configuration(options, None, {}, []).settings


@pytest.mark.parametrize(
    "url",
    [
        "http://ann:hunter2@shop.test",
        "http://ann:hunter2/x@shop.test",
        "ann:hunter2@shop.test",
        "http://ann:hunter2",
        "http://shop.test/?token=hunter2",
        "http://shop.test/hunter2",
        "ftp://hunter2.test",
        "http://hunter2.test:0",
        "http://hunter2 .test",
        "hunter2.test:3000",
    ],
)
def test_invalid_url_is_not_quoted(url: str) -> None:
    with pytest.raises(SettingsError, match="--upstream") as raised:
        load(upstream=["http://other.test", url])
    assert raised.value.code is ErrorCode.INVALID_OPTION
    assert "hunter2" not in str(raised.value)


@pytest.mark.wording
@pytest.mark.parametrize(
    "url",
    [
        "unix:/run/a.sock",
        "http://unix:/run/a.sock",
        "unix//run/a.sock",
        "http+unix://a",
        "/run/a.sock",
        "unix:@a",
    ],
)
def test_the_error_for_a_socket_says_what_to_do(url: str) -> None:
    with pytest.raises(SettingsError, match=r"Unix socket.*127\.0\.0\.1"):
        load(upstream=url)


def test_a_host_may_have_the_name_unix() -> None:
    load(upstream=["http://unix:3000", "http://unix/"])


@pytest.mark.parametrize(
    ("options", "named", "code"),
    [
        ({"command": "serve"}, "--command", ErrorCode.CONFLICTING_OPTIONS),
        ({"replicas": 2}, "--replicas", ErrorCode.CONFLICTING_OPTIONS),
        ({"target_concurrency": 2}, "--target-concurrency", ErrorCode.CONFLICTING_OPTIONS),
        ({"upstream": "http://localhost:5000"}, "localhost:5000", ErrorCode.CONFLICTING_OPTIONS),
        ({"upstream": "http://a.test\nhttp://A.test:80/"}, "a.test", ErrorCode.INVALID_OPTION),
        ({"upstream": (), "upstream_host": "a"}, "--upstream-host", ErrorCode.MISSING_OPTION),
        ({"upstream_host": "a\r\nb"}, "--upstream-host", ErrorCode.INVALID_OPTION),
        ({"upstream": "http://a.test", "upstream_ca": "ca.pem"}, "--upstream-ca", ErrorCode.MISSING_OPTION),
        ({"upstream_ca": "/nowhere/ca.pem"}, "/nowhere/ca.pem", ErrorCode.INVALID_OPTION),
        ({"upstream_ca": __file__}, "--upstream-ca", ErrorCode.INVALID_OPTION),
    ],
)
def test_rejects_options_that_cannot_work(options: dict[str, Any], named: str, code: ErrorCode) -> None:
    with pytest.raises(SettingsError, match=named) as raised:
        load(**{"upstream": "https://shop.test", **options})
    assert raised.value.code is code


@pytest.mark.parametrize("key", ["process.worker", "cron.nightly"])
def test_tables_for_own_replicas_are_named(tmp_path: Path, key: str) -> None:
    schedule = 'schedule = "0 3 * * *"' if key.startswith("cron") else ""
    file = tmp_path / "lb.toml"
    file.write_text(f'[service.a]\nupstream = "http://a.test"\n[service.a.{key}]\ncommand = "x"\n{schedule}')
    with pytest.raises(SettingsError, match=f"^{key.partition('.')[0]} in"):
        load_configuration({}, file, {}, [])


@pytest.mark.parametrize("backend", ["process", "docker", "swarm"])
def test_version_has_the_certificates_and_no_image(tmp_path: Path, backend: str) -> None:
    ca, file = trustme.CA(), tmp_path / "ca.pem"
    file.write_bytes(ca.private_key_pem.bytes() + ca.cert_pem.bytes())
    spec = load(backend=backend, upstream="HTTPS://Shop.test:443/", upstream_ca=str(file)).service_spec()
    assert (spec.upstream, spec.image) == (("https://shop.test",), "")
    assert spec.upstream_ca == ca.cert_pem.bytes().decode()


@pytest.mark.parametrize(
    ("url", "option", "host", "tls_name"),
    [
        ("http://a.test:81", "", b"client.test", ""),
        ("http://a.test:81", "b.test", b"b.test", ""),
        ("https://a.test", "", b"a.test", "a.test"),
        ("https://[::1]:81", "", b"[::1]:81", "::1"),
        ("https://a.test", "preserve", b"client.test", "a.test"),
        ("https://192.0.2.1", "b.test:81", b"b.test:81", "b.test"),
    ],
)
def test_host_header_and_tls_name(url: str, option: str, host: bytes, tls_name: str) -> None:
    origin = make_origin(url, option)
    head = b"GET /host: HTTP/1.1\r\nx-host: x\r\nhost: %b\r\n\r\n"
    assert origin.rewrite_host((head % b"client.test").replace(b"\nhost", b"\nHOST")).lower() == (
        (head % host).lower()
    )
    assert origin.tls_name == tls_name


def test_max_replicas_conflicts_only_with_a_count_that_the_user_has_set() -> None:
    assert load(max_replicas=1, upstream=["http://shop.test"]).max_replicas == 1
    assert load(max_replicas=2).replicas == 2
    assert load(max_replicas=9).replicas == 3

    with pytest.raises(SettingsError) as raised:
        load(max_replicas=2, replicas=3)
    assert raised.value.code is ErrorCode.CONFLICTING_OPTIONS
