"""Runs Pebble, the ACME test server of Let's Encrypt, on loopback. Every hostname resolves to loopback."""

import json
import shutil
import ssl
import subprocess
import urllib.request
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Self

import trustme

from tests.support.harness import PYTHON, eventually, free_port, quote_path

INSTALLED = all(map(shutil.which, ("pebble", "pebble-challtestsrv")))

SKIP_REASON = "Pebble is not installed: apt-get install pebble"


class Pebble:
    """A test CA that runs for the duration of a `with` block and keeps no state afterwards.

    Args:
        folder: Directory for its configuration and certificates.
        http_port: Port on which it validates HTTP-01 challenges.
        tls_port: Port on which it validates TLS-ALPN-01 challenges.
        refused: Hosts that get no certificate.
        env: Environment variables of Pebble; see its README.
    """

    def __init__(
        self,
        folder: Path,
        http_port: int,
        tls_port: int,
        *,
        refused: Sequence[str] = (),
        env: Mapping[str, str] | None = None,
    ) -> None:
        self._port, self._management, dns, self._dns_management = (free_port() for _ in range(4))
        self._dns = f"127.0.0.1:{dns}"
        self.directory = f"https://localhost:{self._port}/dir"
        self.root = folder / "pebble-root.pem"
        """The root certificate for Pebble's own HTTPS endpoint."""
        program = quote_path(Path(__file__).with_name("dns_command.py"))
        self.dns_command = f"{PYTHON} {program} {quote_path(folder)} {self._dns_management}"
        """An `--acme-dns-command` that sets TXT records in Pebble's DNS server."""
        ca = trustme.CA()
        issued = ca.issue_cert("localhost", "127.0.0.1")
        ca.cert_pem.write_to_path(str(self.root))
        issued.private_key_and_cert_chain_pem.write_to_path(str(folder / "pebble.pem"))
        self._config = folder / "pebble.json"
        options = {
            "listenAddress": f"127.0.0.1:{self._port}",
            "managementListenAddress": f"127.0.0.1:{self._management}",
            "certificate": str(folder / "pebble.pem"),
            "privateKey": str(folder / "pebble.pem"),
            "httpPort": http_port,
            "tlsPort": tls_port,
            "certificateValidityPeriod": 90 * 86400,
            "domainBlocklist": list(refused),
        }
        self._config.write_text(json.dumps({"pebble": options}))
        # By default, Pebble sleeps for up to 15 s before it validates a challenge.
        self._env = {"PEBBLE_VA_NOSLEEP": "1", "PEBBLE_WFE_NONCEREJECT": "0", **(env or {})}
        self._processes: list[subprocess.Popen[bytes]] = []

    @property
    def options(self) -> tuple[str, ...]:
        """The options of a load balancer that gets its certificates here."""
        return (
            *("--acme-email", "me@example.org", "--acme-directory", self.directory),
            *("--acme-root", str(self.root)),
        )

    def __enter__(self) -> Self:
        names = [
            "pebble-challtestsrv",
            "-defaultIPv6",
            "",
            "-dns01",
            self._dns,
            "-http01",
            "",
            "-https01",
            "",
        ]
        names += ["-tlsalpn01", "", "-management", f"127.0.0.1:{self._dns_management}"]
        for command in (names, ["pebble", "-config", str(self._config), "-dnsserver", self._dns]):
            self._processes.append(
                subprocess.Popen(command, env=self._env, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
            )
        eventually(self._is_ready, "Pebble answers")
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        while self._processes:
            with self._processes.pop() as process:
                process.kill()

    def client_ssl_context(self) -> ssl.SSLContext:
        """Return a context for clients that trust only the certificates issued here."""
        return ssl.create_default_context(cadata=self._get("/roots/0").decode())

    def _get(self, path: str) -> bytes:
        context = ssl.create_default_context(cafile=self.root)
        url = f"https://localhost:{self._management}{path}"
        with urllib.request.urlopen(url, context=context) as response:
            body: bytes = response.read()
            return body

    def _is_ready(self) -> bool:
        try:
            return bool(self._get("/roots/0"))
        except OSError:
            return False
