"""Wildcard certificates and unreachable hosts, validated by Pebble through `--acme-dns-command`."""

import json
import random
import shlex
import signal
import ssl
from collections.abc import Iterator
from pathlib import Path

import pytest

from loadbalancer.api.log_codes import LogCode
from loadbalancer.platform.certificates.acme_client import AcmeClient
from loadbalancer.platform.certificates.dns_hook import DnsHook
from loadbalancer.platform.certificates.renewal import CertificateRenewer
from loadbalancer.platform.certificates.schedule import IssuanceFailure
from loadbalancer.proxy.tls.cache import CertificateCache
from loadbalancer.proxy.tls.certificate import DAY_SECONDS
from loadbalancer.proxy.tls.storage import CertificateStorage
from loadbalancer.util.clock_and_random import wall_time
from loadbalancer.util.tasks import BackgroundTasks
from tests.support.certificates import https_status, list_certificates
from tests.support.dns_command import SECRET
from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, eventually, free_port, replica_command
from tests.support.pebble import INSTALLED, SKIP_REASON, Pebble
from tests.support.raw import connect_tls

pytestmark = pytest.mark.skipif(not INSTALLED, reason=SKIP_REASON)

WILDCARD = "*.shop.example"
RECORD = "_acme-challenge.shop.example."


@pytest.fixture
def pebble(tmp_path: Path) -> Iterator[Pebble]:
    """A CA that cannot reach any load balancer, and that validates every order anew."""
    with Pebble(tmp_path, free_port(), free_port(), env={"PEBBLE_AUTHZREUSE": "0"}) as running:
        yield running


def make_lb(folder: Path, pebble: Pebble, *options: str, replicas: int | None = 0) -> LoadBalancer:
    storage = ("--acme-folder", str(folder / "certificates"))
    hook = ("--acme-dns-command", pebble.dns_command)
    return LoadBalancer(*pebble.options, *storage, *hook, *options, replicas=replicas)


def read_calls(folder: Path) -> list[list[str]]:
    file = folder / "calls"
    return [line.split() for line in file.read_text().splitlines()] if file.exists() else []


def assert_records_took_turns(folder: Path, count: int) -> None:
    """Check that `count` records were published, and that each was removed before the next."""
    eventually(lambda: len(read_calls(folder)) >= 2 * count, "every record is removed")
    calls = read_calls(folder)
    values = [value for action, _, value in calls if action == "present"]
    assert len(values) == count
    assert calls == [[action, RECORD, value] for value in values for action in ("present", "cleanup")]


def read_served_certificate(lb: LoadBalancer, trust: ssl.SSLContext) -> bytes | None:
    with connect_tls(lb.port, "a.shop.example", trust) as tls:
        return tls.getpeercert(binary_form=True)


def test_issues_and_serves_wildcard_and_apex(tmp_path: Path, pebble: Pebble) -> None:
    config = tmp_path / "lb.toml"
    hosts = json.dumps(["shop.example", WILDCARD, "www.shop.example"])
    command = json.dumps(replica_command("plain"))
    config.write_text(f"[service.shop]\nhost = {hosts}\nreplicas = 1\ncommand = {command}\n")
    with make_lb(tmp_path, pebble, "--config", str(config), "--workers", "2", replicas=None) as lb:
        lb.wait_for(LogCode.REPLICA_UP)
        lb.wait_for(LogCode.CERTIFICATE_ISSUED, count=2)
        trust = pebble.client_ssl_context()
        for host in ("shop.example", "www.shop.example", "any.shop.example"):
            assert https_status(lb.port, host, trust) == 200
        with pytest.raises(ssl.SSLError):
            connect_tls(lb.port, "a.b.shop.example", trust)
        states = {certificate["name"]: certificate["state"] for certificate in list_certificates(lb)}
        assert states == {"shop.example": "valid", WILDCARD: "valid"}
        assert_records_took_turns(tmp_path, 2)
    lb.assert_not_logged(LogCode.CERTIFICATE_ISSUANCE_FAILED)
    files = [file for file in (tmp_path / "certificates").rglob("*") if file.is_file()]
    assert {file.stat().st_mode & 0o777 for file in files} == {0o600}
    assert not [file for file in files if "*" in file.name or file.suffix == ".dns"]


async def test_renews_wildcard_after_hook_recovers(tmp_path: Path, pebble: Pebble) -> None:
    """A second renewer shares the storage, and its clock is past the renewal time."""
    passed = 0.0

    def clock() -> float:
        return wall_time() + passed

    def present(subject: str, value: str) -> None:
        nonlocal passed
        hook.present(subject, value)

        # The CA uses the real time. To a clock that stays ahead, the new certificate would be due at once,
        # and the load balancer would read that as a failed order and place another.
        passed = 0.0

    with make_lb(tmp_path, pebble, "--acme-host", WILDCARD) as lb:
        lb.wait_for(LogCode.CERTIFICATE_ISSUED, host=WILDCARD)
        (folder,) = (tmp_path / "certificates").iterdir()
        storage = CertificateStorage(folder)
        with storage.lock(WILDCARD, wait=True):  # The first order ends after its cleanup.
            trust = pebble.client_ssl_context()
        first = read_served_certificate(lb, trust)
        hook = DnsHook(shlex.split(pebble.dns_command), WAIT_TIMEOUT, storage)
        client = AcmeClient(
            directory=pebble.directory,
            email="me@example.org",
            root=str(pebble.root),
            account_key=storage.ensure_account_key,
            publish_challenge=storage.publish_challenge,
            clock=clock,
            has_http_port=False,
            present_dns_record=present,
        )
        cache = CertificateCache(storage)
        renewer = CertificateRenewer(
            lambda: [WILDCARD],
            cache,
            lambda: client,
            clock,
            random.Random(1),
            BackgroundTasks(),
            dns_hook=hook,
        )
        passed = 61 * DAY_SECONDS
        (tmp_path / "present").write_text("fail")
        await renewer.wait_for_orders()
        assert [info.get_status(clock()) for info in renewer.list_info()] == ["failing"]
        assert read_served_certificate(lb, trust) == first

        (tmp_path / "present").unlink()
        await renewer.wait_for_orders()
        assert [info.get_status(clock()) for info in renewer.list_info()] == ["valid"]
        eventually(lambda: read_served_certificate(lb, trust) != first, "the new certificate is served")
        assert_records_took_turns(tmp_path, 3)


@pytest.mark.parametrize(
    ("fault", "code"),
    [("fail", IssuanceFailure.DNS_COMMAND_FAILED), ("skip", IssuanceFailure.CHALLENGE_FAILED)],
)
def test_reports_failure_and_retries(tmp_path: Path, pebble: Pebble, fault: str, code: str) -> None:
    (tmp_path / "present").write_text(fault)
    with make_lb(tmp_path, pebble, "--acme-host", WILDCARD) as lb:
        lb.wait_for(LogCode.CERTIFICATE_ISSUANCE_FAILED, count=2, host=WILDCARD, reason_code=code)
        (certificate,) = list_certificates(lb)
        assert certificate["state"] == "missing"
        assert SECRET not in str((certificate, lb.read_log()))
        (tmp_path / "present").unlink()
        lb.process.send_signal(signal.SIGHUP)
        lb.wait_for(LogCode.CERTIFICATE_ISSUED)
        assert_records_took_turns(tmp_path, 3)


def test_host_outside_the_zone_falls_back_to_another_challenge(tmp_path: Path) -> None:
    (tmp_path / "present").write_text("fail")
    lb = LoadBalancer("--acme-host", "other.example", "--acme-folder", str(tmp_path), replicas=0)
    with Pebble(tmp_path, free_port(), lb.port) as pebble:
        lb.add_options(*pebble.options, "--acme-dns-command", pebble.dns_command)
        with lb:
            lb.wait_for(LogCode.CERTIFICATE_ISSUANCE_FAILED, reason_code=IssuanceFailure.DNS_COMMAND_FAILED)
            lb.wait_for(LogCode.CERTIFICATE_ISSUED, host="other.example")


def test_shutdown_stops_hook_and_removes_record(tmp_path: Path, pebble: Pebble) -> None:
    (tmp_path / "present").write_text("hang")
    with make_lb(tmp_path, pebble, "--acme-host", WILDCARD) as lb:
        eventually(lambda: bool(read_calls(tmp_path)), "the hook runs")
        assert lb.stop() == 0
    assert_records_took_turns(tmp_path, 1)


def test_load_balancers_that_share_storage_order_once(tmp_path: Path, pebble: Pebble) -> None:
    options = ("--acme-host", WILDCARD)
    with make_lb(tmp_path, pebble, *options) as first, make_lb(tmp_path, pebble, *options) as second:
        eventually(
            lambda: all(list_certificates(lb)[0]["state"] == "valid" for lb in (first, second)),
            "both have the certificate",
        )
        trust = pebble.client_ssl_context()
        assert read_served_certificate(first, trust) == read_served_certificate(second, trust)
        assert_records_took_turns(tmp_path, 1)
