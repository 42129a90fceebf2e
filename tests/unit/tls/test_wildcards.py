"""Which hosts get a wildcard certificate, how it is stored, and when it is served."""

from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.loader.option_origins import SettingsError
from loadbalancer.config.settings import Settings
from loadbalancer.platform.certificates.schedule import choose_challenge
from loadbalancer.platform.certificates.setup import create_subject_provider
from loadbalancer.proxy.tls.certificate import ChallengeType
from loadbalancer.proxy.tls.sni import SniSelector
from loadbalancer.proxy.tls.storage import CertificateStorage
from tests.support.assertions import expect_error
from tests.support.settings import load_settings
from tests.support.tls.renewal_rig import RenewalRig
from tests.support.tls.sni_rig import HOST, SniRig

WILDCARD = "*.example.com"


@pytest.mark.parametrize(
    ("options", "missing"),
    [
        ({"acme_host": (WILDCARD,), "acme_email": "me@example.org"}, "--acme-dns-command"),
        ({"acme_host": (WILDCARD,), "tls_local": True}, "--acme-dns-command"),
        ({"acme_dns_command": "hook"}, "--acme-email"),
    ],
)
def test_names_missing_option(tmp_path: Path, options: dict[str, Any], missing: str) -> None:
    with expect_error(SettingsError, ErrorCode.MISSING_OPTION, missing):
        load_settings(options, folder=tmp_path)


def test_wildcard_replaces_the_service_hosts_that_it_covers() -> None:
    settings = Settings.model_validate({"acme_dns_command": "hook", "acme_host": ("own.example.com",)})
    subjects = ["own.example.com", WILDCARD, "example.com", "a.b.example.com"]
    provider = create_subject_provider(settings, lambda: [*subjects, HOST], SniSelector([], None))
    assert provider() == subjects


def test_every_second_order_uses_dns() -> None:
    chosen = [choose_challenge(list(ChallengeType), failures) for failures in range(5)]
    dns = ChallengeType.DNS
    assert chosen == [dns, ChallengeType.HTTP, dns, ChallengeType.TLS, dns]


def test_wildcard_and_domain_have_their_own_files_and_one_lock(tmp_path: Path) -> None:
    storage = CertificateStorage(tmp_path)
    hosts = [WILDCARD, "example.com", "wildcards"]
    for host in hosts:
        storage.save_certificate(host, host.encode())
    assert sorted(storage.list_hosts()) == hosts
    assert [storage.get_certificate_path(host).read_text() for host in hosts] == hosts
    with storage.lock(WILDCARD) as first, storage.lock("example.com") as second:
        assert (first, second) == (True, False)


async def test_retry_survives_a_held_lock(tmp_path: Path) -> None:
    rig = RenewalRig(tmp_path, WILDCARD)
    attempts = rig.folder.load_attempts(WILDCARD).model_copy(update={"last": rig.clock(), "pause": 3600.0})
    rig.folder.save_attempts(WILDCARD, attempts)
    renewer, _ = rig.make_renewal()
    await renewer.wait_for_orders()
    renewer.skip_backoff()
    with rig.folder.lock("example.com"):
        await renewer.wait_for_orders()
    assert rig.ordered == []
    await renewer.wait_for_orders()
    assert rig.ordered == [(WILDCARD, 0)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("own_days_left", "wildcard_days_left", "served"),
    [(60, 80, HOST), (20, 80, WILDCARD), (-1, 80, WILDCARD), (20, 10, HOST)],
)
def test_wildcard_takes_over_when_own_certificate_is_not_renewed(
    tmp_path: Path, own_days_left: int, wildcard_days_left: int, served: str
) -> None:
    rig = SniRig(tmp_path)
    for name, days_left in ((HOST, own_days_left), (WILDCARD, wildcard_days_left)):
        end = datetime.now(UTC) + timedelta(days=days_left)
        issued = rig.authority.issue_cert(name, not_before=end - timedelta(days=90), not_after=end)
        rig.folder.save_certificate(name, issued.private_key_and_cert_chain_pem.bytes())
    assert rig.handshake_names(HOST) == [served]
    assert rig.handshake_names("b.example.com") == [WILDCARD]
