"""Each global option takes effect when it is set to a non-default value.

A new name in `settings.SHARED` needs a row in `ROWS` here. The options of one service have their table in
`tests/unit/platform/control/test_options.py`.
"""

import asyncio
import http.client
import json
import socket
import ssl
import tomllib
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import trustme

from analysis.harness.http3_client import connect_http3
from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.settings import GLOBAL_OPTIONS, to_option_name
from tests.support import pebble
from tests.support.fake_engine import FakeEngine
from tests.support.harness import (
    GUEST,
    WAIT_TIMEOUT,
    LoadBalancer,
    eventually,
    free_port,
    replica_command,
    request,
)
from tests.support.raw import (
    CLOSING_GET,
    GET,
    connect,
    connect_tls,
    parse_statuses,
    read_all,
    read_until,
    send_and_read_all,
)

SHORT_TIMEOUT_LIMIT = 10.0
"""Seconds within which a short timeout must fire. The defaults are longer."""


class Run:
    """A load balancer whose one service has a name, and what its options may refer to as `{NAME}`."""

    def __init__(self, folder: Path, options: Mapping[str, Any], stack: ExitStack) -> None:
        self.folder, self.spare, self._options, self._stack = folder, free_port(), options, stack
        self.cert, self.authority = folder / "cert.pem", trustme.CA()
        self.authority.issue_cert("localhost").private_key_and_cert_chain_pem.write_to_path(self.cert)
        self._env = {"XDG_STATE_HOME": str(folder)}
        service = f"command = {json.dumps(replica_command('odd'))}"
        if options.get("backend") == "docker":
            self.engine = stack.enter_context(FakeEngine(folder))
            self._env["DOCKER_HOST"] = f"unix://{self.engine.path}"
            service = f"replica-port = {self.engine.replica_port}"
        self._file = folder / "lb.toml"
        self._file.write_text(f"[service.shop]\n{service}\nreplicas = 1\nheartbeat-timeout = 5\n")
        self.lb = self._make()
        if "acme_email" in options:
            self.pebble = stack.enter_context(pebble.Pebble(folder, free_port(), self.lb.port))

        if options.get("log_format") == "text":
            # The text has no codes. It names the dashboard once the replicas serve.
            self.start(self.lb, "Dashboard: ")
        else:
            self.start(self.lb, LogCode.SERVING, LogCode.REPLICA_UP)

    def _make(self) -> LoadBalancer:
        return LoadBalancer("--config", str(self._file), replicas=None, env=self._env)

    def start(self, lb: LoadBalancer | None, *events: str) -> LoadBalancer:
        """Start a load balancer with the options, and wait for events in its log, whatever its format is."""
        started = lb or self._make()
        for name, value in self._options.items():
            started.add_options(
                to_option_name(name), *(() if value is True else [str(value).format_map(vars(self))])
            )
        with mock.patch.object(started, "wait_for"):
            started.start()
        self._stack.callback(started.kill)
        eventually(lambda: all(one in str(started.records) for one in events), f"{events} in the log")
        return started

    def status(self, path: str = "/", body: bytes | None = None, **headers: str) -> int:
        return self.lb.call("POST" if body else "GET", path, body, headers).status

    def header_at_replica(self, name: str, *before: bytes, sent: bytes = b"") -> str:
        response = send_and_read_all(
            self.lb, *before, b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n%b\r\n" % sent
        )
        return response.decode().lower().partition(f'["{name}", "')[2].partition('"')[0]

    def get_over_https(self, trust: ssl.SSLContext, host: str = "localhost") -> http.client.HTTPResponse:
        with connect_tls(self.lb.port, host, trust) as tls:
            tls.sendall(f"GET / HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())
            with http.client.HTTPResponse(tls) as response:
                response.begin()
                return response

    def read_access_log(self) -> str:
        """Send a request, end the load balancer, and return the file of its access log."""
        self.status("/seen")
        self.lb.stop()
        return (self.folder / "access").read_text()

    def first_posted_target(self) -> bytes:
        """Return the target of the first request that comes to the spare port."""
        with socket.create_server(("127.0.0.1", self.spare)) as server:
            server.settimeout(WAIT_TIMEOUT)
            self.lb.call("POST", "/add", {"n": 1})
            self.status()
            with server.accept()[0] as connection:
                return read_until(connection, b"\r\n").split()[1]


def get_with_manual_certificate(run: Run) -> http.client.HTTPResponse:
    trust = ssl.create_default_context()
    run.authority.configure_trust(trust)
    return run.get_over_https(trust)


def offers_early_data(run: Run) -> bool:
    async def read_ticket() -> bool:
        async with connect_http3(run.lb.port) as client:
            await client.request("/")
            return client.tickets[0].max_early_data_size is not None

    return asyncio.run(read_ticket())


def status_with_local_ca(run: Run, folder: str = "loadbalancer/certificates") -> int:
    run.lb.wait_for(LogCode.CERTIFICATE_ISSUED)
    return run.get_over_https(
        ssl.create_default_context(cafile=run.folder / folder / "local/root.crt")
    ).status


def status_with_pebble(run: Run) -> int:
    run.lb.wait_for(LogCode.CERTIFICATE_ISSUED, host="example.com")
    return run.get_over_https(run.pebble.client_ssl_context(), "example.com").status


def statuses_at_other_address(run: Run) -> list[int]:
    with socket.create_connection(("127.0.0.2", run.lb.port), WAIT_TIMEOUT) as connection:
        connection.sendall(CLOSING_GET)
        return parse_statuses(read_all(connection))


def statuses_until_closed(run: Run, sent: bytes) -> list[int]:
    with connect(run.lb, SHORT_TIMEOUT_LIMIT) as connection:
        connection.sendall(sent)
        return parse_statuses(read_all(connection))


def statuses_after_half_close(run: Run) -> list[int]:
    with connect(run.lb) as connection:
        connection.sendall(b"GET /slow?seconds=2 HTTP/1.1\r\nHost: x\r\n\r\n")
        connection.shutdown(socket.SHUT_WR)
        return parse_statuses(read_all(connection))


def statuses_of_second_client(run: Run, address: str) -> list[int]:
    """Return the answer to a client at an address, while one at 127.0.0.1 has a connection."""
    with connect(run.lb) as first:
        first.sendall(GET)
        read_until(first, b"200")
        with socket.create_connection(("127.0.0.1", run.lb.port), WAIT_TIMEOUT, (address, 0)) as second:
            second.sendall(CLOSING_GET)
            return parse_statuses(read_until(second, b"\r\n"))


def second_stands_by(run: Run) -> str:
    return str(run.start(None).wait_for(LogCode.STANDBY_STARTED)["code"])


def default_service_after_apply(run: Run) -> int:
    """Apply a file whose top-level option would start the sample service. Return the status of its path."""
    table = tomllib.loads((run.folder / "lb.toml").read_text())
    table["service"]["shop"]["host"] = "shop.test"
    assert run.lb.call("PUT", "/lb/services", {"replicas": 1, **table}).status == 200
    return run.lb.call("GET", "/lb/services/default/rep").status


def replicas_after_restart(run: Run) -> int:
    run.lb.call("POST", "/add", {"n": 1})
    run.lb.stop()
    run.lb.start()
    return len(run.lb.members())


def containers_after_stop(run: Run) -> list[str]:
    run.lb.stop()
    return run.engine.names()


def logs_to_stdout(run: Run) -> bool:
    run.lb.stop()
    run.lb.wrap("sh", "-c", f'exec "$0" "$@" > {run.folder}/access')
    run.lb.start()
    return "/seen" in run.read_access_log()


@dataclass(frozen=True)
class Row:
    """One option.

    Args:
        value: Its value; True: it is a flag. `{NAME}` is an attribute of `SimulatedBalancerProcess`.
        observe: Observes the effect of the option.
        expected: What that returns with this value, and not without the option.
        required_options: Other options that have to be given with it.
    """

    value: Any
    observe: Callable[[Run], object]
    expected: object
    required_options: Mapping[str, Any] = field(default_factory=dict)


DOCKER = {"backend": "docker"}
HTTPS = {"tls_cert": "{cert}", "tls_key": "{cert}"}
ACME = {
    "acme_email": "me@example.org",
    "acme_directory": "{pebble.directory}",
    "acme_root": "{pebble.root}",
    "acme_host": "example.com",
}
OTLP = {"otlp": "http://127.0.0.1:{spare}"}
LOG_FILE = {"access_log_file": "{folder}/access"}
TRUSTED = {"trusted_proxies": "127.0.0.1"}
TWO_LENGTHS = CLOSING_GET[:-2] + b"Content-Length: 0\r\n" * 2 + b"\r\n"
"""Only Hypercorn takes it: see `docs/design/http-implementations.md`."""
PROXY = b"PROXY TCP4 192.0.2.7 192.0.2.8 1 2\r\n"

ROWS = {
    # Where it listens, and how
    "host": Row("127.0.0.2", statuses_at_other_address, [200]),
    "port": Row("{spare}", lambda run: request(run.spare, "GET", "/").status, 200),
    "lane": Row("asgi", lambda run: parse_statuses(send_and_read_all(run.lb, TWO_LENGTHS)), [200]),
    "workers": Row(2, lambda run: run.lb.wait_for(LogCode.WORKERS_READY)["workers"], 2),
    # HTTPS
    **{
        name: Row(value, lambda run: get_with_manual_certificate(run).status, 200, HTTPS)
        for name, value in HTTPS.items()
    },
    "tls_local": Row(True, status_with_local_ca, 200),
    "http_port": Row("{spare}", lambda run: request(run.spare, "GET", "/").status, 308, HTTPS),
    "http3": Row(
        True, lambda run: get_with_manual_certificate(run).headers.get("Alt-Svc", "")[:3], "h3=", HTTPS
    ),
    "http3_port": Row(
        44,
        lambda run: get_with_manual_certificate(run).headers["Alt-Svc"].split(";")[0],
        'h3=":44"',
        {**HTTPS, "http3": True},
    ),
    "http3_no_early_data": Row(True, offers_early_data, False, {**HTTPS, "http3": True}),
    **{name: Row(value, status_with_pebble, 200, ACME) for name, value in ACME.items()},
    "acme_folder": Row(
        "{folder}/own", lambda run: status_with_local_ca(run, "own"), 200, {"tls_local": True}
    ),
    "acme_dns_command": Row(
        "false",
        lambda run: run.lb.wait_for(LogCode.CERTIFICATE_ISSUANCE_FAILED)["reason_code"],
        "dns_command_failed",
        ACME,
    ),
    "acme_dns_timeout": Row(
        0.2,
        lambda run: run.lb.wait_for(LogCode.CERTIFICATE_ISSUANCE_FAILED)["reason_code"],
        "dns_command_timeout",
        {**ACME, "acme_dns_command": "sh -c '[ $0 = cleanup ] || sleep 60'"},
    ),
    "acme_profile": Row(
        "odd",
        lambda run: "'odd'" in run.lb.wait_for(LogCode.CERTIFICATE_ISSUANCE_FAILED)["reason"],
        True,
        ACME,
    ),
    # The replicas
    "backend": Row("docker", lambda run: run.engine.names(), ["shop-1"]),
    "fleet": Row("blue", lambda run: run.engine.names("blue.shop"), ["shop-1"], DOCKER),
    "standby": Row(True, second_stands_by, LogCode.STANDBY_STARTED, DOCKER),
    "on_exit": Row("keep", containers_after_stop, ["shop-1"], DOCKER),
    "fresh": Row(True, replicas_after_restart, 1),
    "empty": Row(True, default_service_after_apply, 404),
    # Requests
    "trusted_proxies": Row(
        "127.0.0.1",
        lambda run: run.header_at_replica("x-forwarded-proto", sent=b"X-Forwarded-Proto: https\r\n"),
        "https",
    ),
    "proxy_protocol": Row(
        True, lambda run: run.header_at_replica("x-forwarded-for", PROXY), "192.0.2.7", TRUSTED
    ),
    "via": Row("edge", lambda run: run.header_at_replica("via"), "1.1 edge"),
    "head_timeout": Row(0.2, lambda run: statuses_until_closed(run, b"GET / HT"), [408]),
    "idle_timeout": Row(0.2, lambda run: statuses_until_closed(run, GET), [200]),
    "half_close": Row(True, statuses_after_half_close, [200]),
    "max_head": Row(1024, lambda run: run.status(long="x" * 1024), 431),
    "max_headers": Row(3, lambda run: run.status(a="1", b="2", c="3"), 431),
    "max_target": Row(10, lambda run: run.status("/" + "x" * 10), 414),
    "max_body": Row(10, lambda run: run.status(body=b"x" * 11), 413),
    "max_connections": Row(1, lambda run: statuses_of_second_client(run, "127.0.0.2"), [503]),
    "max_client_connections": Row(1, lambda run: statuses_of_second_client(run, "127.0.0.1"), [503]),
    # Admin paths
    "admin_paths": Row("lb", lambda run: run.lb.call("GET", "/rep").json.get("target"), "/rep"),
    "admin_token": Row("sesame", lambda run: run.status("/lb/replicas"), 401),
    "admin_guests": Row(True, lambda run: run.status("/lb/replicas", **GUEST), 200),
    "admin_listen": Row("127.0.0.1:{spare}", lambda run: request(run.spare, "GET", "/rep").status, 200),
    "admin_public": Row(
        True,
        lambda run: run.status("/lb/replicas"),
        401,
        {"admin_listen": "127.0.0.1:{spare}", "admin_token": "sesame"},
    ),
    "metrics_token": Row(
        "open-sesame-please",
        lambda run: run.status("/lb/metrics", Authorization="Bearer open-sesame-please"),
        200,
    ),
    # What it tells
    "webhook": Row("http://127.0.0.1:{spare}/hook", Run.first_posted_target, b"/hook"),
    "otlp": Row(OTLP["otlp"], Run.first_posted_target, b"/v1/traces"),
    "trace_sample": Row(0, lambda run: run.header_at_replica("traceparent").endswith("-01"), False, OTLP),
    "access_log": Row(True, logs_to_stdout, True),
    "access_log_file": Row(LOG_FILE["access_log_file"], lambda run: "/seen" in run.read_access_log(), True),
    "access_log_format": Row(
        "combined", lambda run: '"GET /seen HTTP/1.1" 200' in run.read_access_log(), True, LOG_FILE
    ),
    "log_level": Row("debug", lambda run: run.lb.wait_for(LogCode.RECONCILE_ACTION)["level"], "debug"),
    "log_format": Row("text", lambda run: any("level" in one for one in run.lb.records), False),
    # A new row goes into its group above.
}


@contextmanager
def run_with_options(folder: Path, options: Mapping[str, Any]) -> Iterator[Run]:
    if "acme_email" in options and not pebble.INSTALLED:
        pytest.skip(pebble.SKIP_REASON)
    with ExitStack() as stack:
        yield Run(folder, options, stack)


def test_the_table_has_every_option() -> None:
    assert {*ROWS} == GLOBAL_OPTIONS, "each option of settings.SHARED has a row in ROWS of this file"


SAME_RUN = {*HTTPS, *ACME} - {"tls_cert", "acme_email"}
"""These rows have the same options and the same check as the rows of `tls_cert` and `acme_email`."""


@pytest.mark.parametrize("name", [name for name in ROWS if name not in SAME_RUN])
def test_option_takes_effect(name: str, tmp_path: Path) -> None:
    row = ROWS[name]
    with run_with_options(tmp_path, {**row.required_options, name: row.value}) as run:
        assert row.observe(run) == row.expected


@pytest.mark.long
@pytest.mark.parametrize("name", [name for name, row in ROWS.items() if name not in row.required_options])
def test_check_fails_without_option(name: str, tmp_path: Path) -> None:
    row, seen = ROWS[name], []
    with (
        run_with_options(tmp_path, row.required_options) as run,
        suppress(OSError, AssertionError, AttributeError),
    ):
        seen.append(row.observe(run))
    assert seen != [row.expected]
