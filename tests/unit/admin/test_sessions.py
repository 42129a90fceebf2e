"""Dashboard sessions, and rate limiting of wrong admin tokens."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import SecretStr
from quart import Quart
from quart.typing import TestClientProtocol as Client
from structlog.testing import capture_logs

from loadbalancer.admin.auth.sessions import (
    LOGIN_REFILL_SECONDS,
    MAX_LOGIN_BURST,
    SESSION_TTL_SECONDS,
    LoginThrottle,
    SessionStore,
)
from loadbalancer.api.defaults import get_state_folder
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.errors import LoadBalancerError
from loadbalancer.proxy.message.trusted_proxies import TrustedProxies
from loadbalancer.telemetry.event_stream import EventStream
from loadbalancer.telemetry.metrics import ServiceMetrics
from loadbalancer.util.clock_and_random import new_token
from tests.support.admin.rig import create_admin
from tests.support.assertions import expect_error
from tests.support.fleet.fakes import FakeBackend, make_service

SAME_ORIGIN = {"Sec-Fetch-Site": "same-origin"}


class Clock:
    now = 1000.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture(autouse=True, scope="module")
def own_state(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(tmp_path_factory.mktemp("state")))
        yield


def make_sessions(
    token: str = "sesame", clock: Clock | None = None, folder: Path | None = None
) -> SessionStore:
    return SessionStore(token.encode, clock or Clock(), new_token, folder or get_state_folder() / "sessions")


def test_session_ends_on_expiry_logout_or_token_change() -> None:
    clock = Clock()
    sessions = make_sessions(clock=clock)
    one, other = sessions.create(), sessions.create()
    assert sessions.is_valid(one)
    assert make_sessions(clock=clock).is_valid(one), "a restart does not end it"
    assert not make_sessions("another", clock).is_valid(one)
    sessions.revoke(one)
    assert not sessions.is_valid(one)
    assert not make_sessions(clock=clock).is_valid(one), "a restart does not bring it back"
    assert sessions.is_valid(other)
    clock.now += SESSION_TTL_SECONDS - 1
    assert sessions.is_valid(other)
    clock.now += 1
    assert not sessions.is_valid(other)


@pytest.mark.slow
@given(st.text(max_size=60))
def test_rejects_forged_session(text: str) -> None:
    sessions = make_sessions()
    genuine = sessions.create()
    assert not sessions.is_valid(text)
    assert not sessions.is_valid(genuine + text) or not text
    assert not sessions.is_valid(text + genuine) or not text
    expires, secret = genuine.split(".")
    assert not sessions.is_valid(f"{int(expires) + 1}.{secret}")


def test_session_count_is_limited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("loadbalancer.admin.auth.sessions.MAX_SESSIONS", 3)
    clock, begun = Clock(), []
    sessions = make_sessions(clock=clock, folder=tmp_path)
    for _ in range(5):
        clock.now += 1
        begun.append(sessions.create())
    sessions.revoke("nonsense")
    assert [sessions.is_valid(one) for one in begun] == [False, False, True, True, True]
    clock.now += SESSION_TTL_SECONDS
    sessions.create()
    (file,) = tmp_path.iterdir()
    assert not sessions.is_valid(file.name), "the folder gives no session away"


def test_sessions_stay_in_memory_without_storage(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    sessions, successor = (make_sessions(folder=tmp_path / "file" / "sessions") for _ in range(2))
    with capture_logs() as logs:
        one = sessions.create()
    assert [record["code"] for record in logs] == [LogCode.SESSION_NOT_PERSISTED]
    assert sessions.is_valid(one)
    assert not successor.is_valid(one)
    successor.revoke(one)  # There is nothing to delete, so the missing folder is no error.
    sessions.revoke(one)
    assert not sessions.is_valid(one)


def test_failed_logout_raises(tmp_path: Path) -> None:
    sessions = make_sessions(folder=tmp_path)
    one = sessions.create()
    (file,) = tmp_path.iterdir()
    file.unlink()
    file.mkdir()  # Not even root can unlink this.
    with expect_error(LoadBalancerError, ErrorCode.STORAGE_ERROR, str(tmp_path)):
        sessions.revoke(one)


def test_wrong_tokens_are_rate_limited() -> None:
    clock = Clock()
    attempts = LoginThrottle(clock)
    for _ in range(MAX_LOGIN_BURST):
        assert attempts.get_retry_after("192.0.2.1") == 0
        attempts.record_failure("192.0.2.1")
    assert attempts.get_retry_after("192.0.2.1") == pytest.approx(LOGIN_REFILL_SECONDS)
    assert attempts.get_retry_after("192.0.2.2") == 0
    clock.now += LOGIN_REFILL_SECONDS
    assert attempts.get_retry_after("192.0.2.1") == 0
    attempts.record_failure("192.0.2.1")
    assert attempts.get_retry_after("192.0.2.1") == pytest.approx(LOGIN_REFILL_SECONDS)


def test_throttle_forgets_the_address_that_failed_least_recently(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("loadbalancer.admin.auth.sessions.MAX_TRACKED_ADDRESSES", 2)
    attempts = LoginThrottle(Clock())
    first, second, third = addresses = ["192.0.2.1", "192.0.2.2", "192.0.2.3"]
    for address in [first, second] * MAX_LOGIN_BURST + [first] + [third] * MAX_LOGIN_BURST:
        attempts.record_failure(address)

    assert [attempts.get_retry_after(address) > 0 for address in addresses] == [True, False, True]


def test_ipv6_network_counts_as_one_client() -> None:
    attempts = LoginThrottle(Clock())
    for number in range(MAX_LOGIN_BURST):
        attempts.record_failure(f"2001:db8::{number:x}")
    assert attempts.get_retry_after("2001:db8::ffff") > 0
    assert attempts.get_retry_after("2001:db8:0:1::1") == 0
    for _ in range(MAX_LOGIN_BURST):
        attempts.record_failure("::ffff:192.0.2.1")
    assert attempts.get_retry_after("::ffff:192.0.2.2") == 0


@pytest.fixture
def standing_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """No attempt is regained while a test guesses."""
    monkeypatch.setattr("loadbalancer.admin.auth.token_auth.precise_time", Clock())


def make_app() -> Quart:
    return create_admin(make_service(FakeBackend())[0], ServiceMetrics(), EventStream(), SecretStr("sesame"))


async def sign_in(client: Client, token: str = "sesame") -> int:
    answer = await client.post("/lb/session", json={"token": token}, headers=SAME_ORIGIN)
    return answer.status_code


async def test_login_sets_scoped_cookie() -> None:
    client = make_app().test_client()
    assert (await client.get("/lb/replicas")).status_code == 401
    session = (await (await client.get("/lb/session")).get_json())["message"]
    assert (session["required"], session["valid"], session["signed_in"]) == (True, False, False)
    response = await client.post("/lb/session", json={"token": "sesame"}, headers=SAME_ORIGIN)
    cookie = response.headers["Set-Cookie"]
    for part in ("HttpOnly", "SameSite=Strict", "Path=/lb", f"Max-Age={SESSION_TTL_SECONDS}"):
        assert part in cookie
    assert "sesame" not in cookie
    assert "Secure" not in cookie, "it came by plain HTTP"
    assert (await client.get("/lb/replicas")).status_code == 200
    session = (await (await client.get("/lb/session")).get_json())["message"]
    assert (session["required"], session["valid"], session["signed_in"]) == (True, True, True)
    assert (await client.delete("/lb/session", headers=SAME_ORIGIN)).status_code == 200
    assert (await client.get("/lb/replicas")).status_code == 401


@pytest.mark.usefixtures("standing_clock")
async def test_rate_limit_covers_login_and_bearer_token() -> None:
    app = make_app()
    client = app.test_client()
    for number in range(MAX_LOGIN_BURST):
        if number % 2:
            assert await sign_in(client, "guess") == 401
        else:
            response = await client.get("/lb/replicas", headers={"Authorization": "Bearer guess"})
            assert response.status_code == 401
    response = await client.get("/lb/replicas", headers={"Authorization": "Bearer sesame"})
    assert response.status_code == 429
    assert 1 <= int(response.headers["Retry-After"]) <= LOGIN_REFILL_SECONDS
    assert await sign_in(client) == 429
    assert (await client.get("/lb/health")).status_code == 503, "other paths go on"


@pytest.mark.usefixtures("standing_clock")
@pytest.mark.parametrize("behind_a_lane", [True, False])
async def test_rate_limit_is_per_client_behind_proxy(behind_a_lane: bool) -> None:
    proxies = TrustedProxies(["10.0.0.0/8"])
    service = make_service(FakeBackend())[0]
    app = create_admin(
        service, ServiceMetrics(), EventStream(), SecretStr("sesame"), identify=proxies.identify_for_admin
    )

    async def ask(token: str, forwarded_for: str) -> int:
        # A request that a lane passes on has no address of its own, and the lane adds that of the proxy.
        scope = {"client": None if behind_a_lane else ("10.0.0.1", 5000)}
        hops = f"{forwarded_for}, 10.0.0.1" if behind_a_lane else forwarded_for
        headers = {"Authorization": f"Bearer {token}", "X-Forwarded-For": hops}
        response = await app.test_client().get("/lb/replicas", headers=headers, scope_base=scope)
        return response.status_code

    for number in range(MAX_LOGIN_BURST):
        assert await ask("guess", f"192.0.2.{number + 10}, 192.0.2.1") == 401
    assert await ask("sesame", "192.0.2.1") == 429
    assert await ask("sesame", "192.0.2.2") == 200


@pytest.mark.parametrize("behind_a_lane", [True, False])
@pytest.mark.parametrize("told", ["https", "https, http", "http"])
async def test_cookie_is_secure_behind_tls_proxy(behind_a_lane: bool, told: str) -> None:
    proxies = TrustedProxies(["10.0.0.1"])
    service = make_service(FakeBackend())[0]
    app = create_admin(
        service, ServiceMetrics(), EventStream(), SecretStr("sesame"), identify=proxies.identify_for_admin
    )
    response = await app.test_client().post(
        "/lb/session",
        json={"token": "sesame"},
        headers={**SAME_ORIGIN, "X-Forwarded-Proto": told},
        scope_base={"client": None if behind_a_lane else ("10.0.0.1", 5000)},
    )
    assert ("Secure" in response.headers["Set-Cookie"]) is told.startswith("https")


@pytest.mark.parametrize(
    "body", [b"", b"{}", b"[]", b'{"token": 7}', b'{"token": "sesame", "x": 1}', b'{"token": "' + b"x" * 5000]
)
async def test_invalid_login_does_not_echo_token(body: bytes) -> None:
    response = await make_app().test_client().post("/lb/session", data=body, headers=SAME_ORIGIN)
    assert response.status_code == 400
    assert "sesame" not in (await response.get_data(as_text=True))


async def test_no_session_needed_without_token() -> None:
    app = create_admin(make_service(FakeBackend())[0], ServiceMetrics(), EventStream(), None)
    client = app.test_client()
    session = (await (await client.get("/lb/session")).get_json())["message"]
    assert (session["required"], session["valid"], session["advice"]) == (False, True, None)
    response = await client.post("/lb/session", json={"token": "any"})
    assert response.status_code == 200
    assert "Set-Cookie" not in response.headers
