"""The certificates and the dashboard sessions that releases have really stored."""

import pytest

from loadbalancer.admin.auth.sessions import SESSION_COOKIE, SessionStore
from loadbalancer.api.defaults import get_state_folder
from loadbalancer.config.options.global_options import GlobalOptions
from loadbalancer.platform.certificates.local_ca import LocalCA
from loadbalancer.proxy.tls.cache import CertificateCache
from loadbalancer.proxy.tls.selection import get_certificate_storage, get_ip_subject
from tests.support.frozen.credentials import ISSUED_HOST, REFUSED_HOST
from tests.support.frozen.documents import FROZEN, list_releases, read_document
from tests.support.frozen.process import thaw_files
from tests.support.frozen.view import TOKEN

RELEASES = list_releases("credentials")


@pytest.fixture
def frozen(release, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    document = read_document(FROZEN / "credentials" / release / "state.json")
    thaw_files(document["files"], tmp_path)
    return document


@pytest.mark.parametrize("release", RELEASES)
def test_the_account_the_certificate_and_the_backoff_of_a_ca_stay(frozen):
    storage = get_certificate_storage(GlobalOptions(acme_directory=frozen["acme_directory"]))

    assert storage.list_hosts() == [ISSUED_HOST]
    assert CertificateCache(storage).refresh(ISSUED_HOST).names == {ISSUED_HOST}
    assert b"PRIVATE KEY" in storage.ensure_account_key(b"a new key")

    attempts = storage.load_attempts(REFUSED_HOST)
    assert attempts.failures == 2
    assert attempts.last + attempts.pause > frozen["time"]


@pytest.mark.parametrize("release", RELEASES[1:])
def test_the_local_ca_keeps_the_root_that_clients_trust(frozen):
    settings = GlobalOptions(tls_local=True)
    storage = get_certificate_storage(settings)
    root = (storage.path / "root.crt").read_bytes()
    ca = LocalCA(storage, lambda: frozen["time"])

    for subject in ("localhost", get_ip_subject(settings)):
        stored = CertificateCache(storage).refresh(subject).pair.cert
        assert ca.get_renewal_info(stored) == ca.get_renewal_info(ca.issue(subject, 0))
    assert (storage.path / "root.crt").read_bytes() == root


@pytest.mark.parametrize("release", RELEASES[1:])
def test_a_session_stays_valid_until_it_is_revoked(frozen):
    name, _, session = frozen["cookie"].partition("=")
    store = SessionStore(TOKEN.encode, lambda: frozen["time"], str, get_state_folder() / "sessions")

    assert name == SESSION_COOKIE
    assert store.is_valid(session)

    store.revoke(session)
    assert not store.is_valid(session)
