"""Who may use the admin API, what the audit log records, and when a dashboard's event stream ends."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from pydantic import SecretStr
from quart import Quart, Response
from structlog.testing import capture_logs

from loadbalancer.admin.auth.access import AdminAccess
from loadbalancer.admin.auth.sessions import MAX_LOGIN_BURST, SESSION_COOKIE, SESSION_TTL_SECONDS
from loadbalancer.admin.auth.token_auth import MAX_LOGGED_PATH_LENGTH, AdminAuth, add_auth
from loadbalancer.admin.common.body_limits import MAX_BODY_BYTES, MAX_CONFIG_BYTES
from loadbalancer.admin.error_handlers import add_error_handlers
from loadbalancer.api.error_codes import ERROR_CODE_HEADER, ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.values.types import STRONG_TOKEN_LENGTH
from loadbalancer.telemetry.throttled_log import PERIOD_SECONDS
from tests.support.admin.rig import DirectPeer
from tests.support.fleet.fakes import advance_time, now

TOKEN = "sesame"
BEARER = {"Authorization": f"Bearer {TOKEN}"}
SAME_ORIGIN = {"Sec-Fetch-Site": "same-origin"}
CLIENT = "192.0.2.1"


@pytest.fixture(autouse=True)
def own_state_and_clock(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr("loadbalancer.admin.auth.token_auth.wall_time", now)
    monkeypatch.setattr("loadbalancer.admin.auth.token_auth.precise_time", now)


class Admin:
    """An application behind the authentication. It accepts any request below `/lb/`."""

    def __init__(self, token=TOKEN):
        self.app = app = Quart(__name__, static_folder=None)
        app.config["RESPONSE_TIMEOUT"] = None
        add_auth(app, AdminAuth(AdminAccess(SecretStr(token) if token else None), DirectPeer))
        add_error_handlers(app)

        @app.route("/lb/<path:path>", methods=["GET", "POST", "PUT"])
        async def accept(path):
            return "done"

    async def send(self, method, path, headers=None, **options):
        client = self.app.test_client(use_cookies=False)
        return await client.open(
            path, method=method, headers=headers, scope_base={"client": (CLIENT, 1)}, **options
        )

    async def sign_in(self):
        """Return the headers of a dashboard that has signed in."""
        response = await self.send("POST", "/lb/session", SAME_ORIGIN, json={"token": TOKEN})
        return {**SAME_ORIGIN, "Cookie": response.headers["Set-Cookie"].partition(";")[0]}

    def serve_events(self, make_body):
        @self.app.get("/lb/events")
        async def events():
            return Response(make_body())

    async def read_events(self, headers):
        """Return the whole event stream, and the time at which it ended."""
        response = await self.send("GET", "/lb/events", headers)
        return await response.get_data(), now()

    @asynccontextmanager
    async def start_request(self, method, path, headers):
        async with self.app.test_client().request(path, method=method, headers=headers) as connection:
            yield connection


def get_error(response):
    return response.headers.get(ERROR_CODE_HEADER)


def select_logs(logs, code):
    return [record for record in logs if record.get("code") == code]


@pytest.mark.parametrize(
    ("authorization", "error"),
    [
        ("Bearer sesame", None),
        ("bEARER  sesame ", None),
        ("Bearer SESAME", ErrorCode.INVALID_TOKEN),
        ("Bearer sesam", ErrorCode.INVALID_TOKEN),
        ("Bearer sesame2", ErrorCode.INVALID_TOKEN),
        ("Bearer ", ErrorCode.TOKEN_REQUIRED),
        ("Basic sesame", ErrorCode.TOKEN_REQUIRED),
        ("sesame", ErrorCode.TOKEN_REQUIRED),
    ],
)
@pytest.mark.virtual_time
async def test_only_the_exact_bearer_token_is_accepted(authorization, error):
    response = await Admin().send("GET", "/lb/replicas", {"Authorization": authorization})
    assert (response.status_code, get_error(response)) == (401 if error else 200, error)


@pytest.mark.virtual_time
async def test_only_the_open_paths_need_no_token():
    admin = Admin()
    for path in ("/rep", "/lb/rep", "/lb/health", "/lb", "/lb/", "/lb/session", "/lb/page/app.js"):
        assert (await admin.send("GET", path)).status_code != 401, path

    for path in ("/add", "/rm", "/lb/replicas", "/lb/health/x", "/lb/pages", "/lb/metrics"):
        assert (await admin.send("GET", path)).status_code == 401, path


@pytest.mark.parametrize("token", [TOKEN, None])
@pytest.mark.virtual_time
async def test_another_site_cannot_make_changes_or_sign_in(token):
    admin, headers = Admin(token), {**BEARER, "Sec-Fetch-Site": "cross-site"}
    for path in ("/lb/pause", "/lb/session"):
        response = await admin.send("POST", path, headers, json={"token": TOKEN})
        assert (response.status_code, get_error(response)) == (403, ErrorCode.CROSS_SITE_REQUEST)


@pytest.mark.parametrize(
    ("headers", "error"),
    [
        ({"Sec-Fetch-Site": "same-origin"}, None),
        ({"Origin": "http://localhost"}, None),
        ({"Sec-Fetch-Site": "same-origin", "Authorization": "Basic of a proxy in front"}, None),
        ({}, ErrorCode.ORIGIN_REQUIRED),
        ({"Sec-Fetch-Site": "none"}, ErrorCode.ORIGIN_REQUIRED),
        ({"Sec-Fetch-Site": "same-site"}, ErrorCode.CROSS_SITE_REQUEST),
        ({"Origin": "http://localhost:8080"}, ErrorCode.CROSS_SITE_REQUEST),
    ],
)
@pytest.mark.virtual_time
async def test_a_session_makes_changes_only_from_the_same_origin(headers, error):
    admin = Admin()
    headers = {**headers, "Cookie": (await admin.sign_in())["Cookie"]}

    response = await admin.send("POST", "/lb/pause", headers)
    assert (response.status_code, get_error(response)) == (403 if error else 200, error)
    assert (await admin.send("GET", "/lb/replicas", headers)).status_code == 200


@pytest.mark.parametrize(("length", "status"), [(STRONG_TOKEN_LENGTH - 1, 429), (STRONG_TOKEN_LENGTH, 200)])
@pytest.mark.virtual_time
async def test_wrong_tokens_lock_an_address_out_only_if_the_token_is_weak(length, status):
    admin = Admin("x" * length)
    for _ in range(MAX_LOGIN_BURST):
        assert (await admin.send("GET", "/lb/replicas", BEARER)).status_code == 401

    response = await admin.send("GET", "/lb/replicas", {"Authorization": "Bearer " + "x" * length})
    assert response.status_code == status


@pytest.mark.virtual_time
async def test_attempts_during_a_lockout_are_logged():
    admin = Admin()
    for _ in range(MAX_LOGIN_BURST):
        await admin.send("GET", "/lb/replicas", {"Authorization": "Bearer wrong"})

    # The log's own rate limit has ended by then, and the address has regained one attempt.
    await advance_time(PERIOD_SECONDS + 1)
    await admin.send("GET", "/lb/replicas", {"Authorization": "Bearer wrong"})
    with capture_logs() as logs:
        assert (await admin.send("GET", "/lb/replicas", BEARER)).status_code == 429

    assert [record["code"] for record in logs] == [LogCode.ADMIN_TOKEN_REJECTED]


@pytest.mark.virtual_time
async def test_audit_log_records_who_asked_for_a_change():
    admin, long_path = Admin(), "/lb/" + "x" * MAX_LOGGED_PATH_LENGTH
    with capture_logs() as logs:
        await admin.send("POST", "/lb/pause?key=secret", BEARER)
        await admin.send("PUT", "/lb/a%1Bb", await admin.sign_in())
        await admin.send("GET", "/lb/add", BEARER)
        await Admin(token=None).send("POST", long_path)

    records = select_logs(logs, LogCode.CHANGE_REQUESTED)
    assert [(record["client"], record["by"], record["method"], record["path"]) for record in records] == [
        (CLIENT, "token", "POST", "/lb/pause"),
        (CLIENT, "session", "PUT", "/lb/a%1Bb"),
        (CLIENT, "token", "GET", "/lb/add"),
        (CLIENT, "anybody", "POST", long_path[:MAX_LOGGED_PATH_LENGTH]),
    ]


@pytest.mark.virtual_time
async def test_audit_log_leaves_out_reads_chunks_and_rejected_requests():
    admin = Admin()
    with capture_logs() as logs:
        await admin.send("GET", "/lb/replicas", BEARER)
        await admin.send("PUT", "/lb/uploads/1", BEARER)
        await admin.send("POST", "/lb/run/1/input", BEARER)
        await admin.send("POST", "/lb/check-pages", BEARER)
        await admin.send("POST", "/unknown", BEARER)
        await admin.send("POST", "/lb/pause")

    assert not select_logs(logs, LogCode.CHANGE_REQUESTED)


@pytest.mark.virtual_time
async def test_sign_ins_and_wrong_tokens_are_logged_without_the_token():
    admin = Admin()
    with capture_logs() as logs:
        await admin.send("DELETE", "/lb/session", await admin.sign_in())
        await admin.send("GET", "/lb/replicas", {"Authorization": "Bearer sesame2"})

    assert [(record["code"], record["client"]) for record in logs] == [
        (LogCode.LOGIN, CLIENT),
        (LogCode.LOGOUT, CLIENT),
        (LogCode.ADMIN_TOKEN_REJECTED, CLIENT),
    ]
    assert TOKEN not in str(logs)


@pytest.mark.parametrize("token", [TOKEN, None])
@pytest.mark.parametrize("headers", [{}, {"Cookie": f"{SESSION_COOKIE}=1.expired"}])
@pytest.mark.virtual_time
async def test_signing_out_without_a_session_only_clears_the_cookie(token, headers):
    with capture_logs() as logs:
        response = await Admin(token).send("DELETE", "/lb/session", headers)

    assert response.status_code == 200
    assert "Max-Age=0" in response.headers["Set-Cookie"]
    assert not logs


@pytest.mark.virtual_time
async def test_signing_out_ends_only_the_streams_of_that_session():
    async def make_body():
        for chunk in (b"a", b"b", b"c"):
            await advance_time(10)
            yield chunk

    admin = Admin()
    admin.serve_events(make_body)
    leaving, staying = await admin.sign_in(), await admin.sign_in()
    start = now()
    streams = asyncio.gather(*map(admin.read_events, (leaving, leaving, staying, BEARER)))

    await advance_time(15)
    assert (await admin.send("DELETE", "/lb/session", leaving)).status_code == 200
    assert (await admin.send("GET", "/lb/replicas", leaving)).status_code == 401
    assert [(body, round(end - start)) for body, end in await streams] == [(b"a", 15)] * 2 + [
        (b"abc", 30)
    ] * 2


@pytest.mark.virtual_time
async def test_stream_sends_nothing_after_its_session_has_expired():
    async def make_body():
        await advance_time(SESSION_TTL_SECONDS - 2)
        yield b"early"
        await advance_time(3)
        yield b"late"

    admin = Admin()
    admin.serve_events(make_body)
    body, _ = await admin.read_events(await admin.sign_in())
    assert body == b"early"


@pytest.mark.virtual_time
async def test_stream_that_times_out_by_itself_does_not_look_complete():
    async def make_body():
        yield b"a"
        raise TimeoutError

    admin = Admin()
    admin.serve_events(make_body)
    async with admin.start_request("GET", "/lb/events", await admin.sign_in()) as connection:
        await connection.send_complete()
        assert await connection.receive() == b"a"

        # A complete response would end with an empty chunk.
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(connection.receive(), 1)

        await connection.disconnect()


@pytest.mark.parametrize(
    ("path", "length", "is_read"),
    [
        ("/lb/services", MAX_BODY_BYTES, True),
        ("/lb/services", MAX_BODY_BYTES + 1, False),
        ("/lb/services", None, False),
        ("/lb/pause", None, True),
    ],
)
@pytest.mark.parametrize("is_authorized", [False, True])
@pytest.mark.virtual_time
async def test_large_body_is_read_only_after_authorization(path, length, is_read, is_authorized):
    headers = {"Content-Length": str(length)} if length else {"Transfer-Encoding": "chunked"}
    if is_authorized:
        headers, is_read = {**headers, **BEARER}, True

    async with Admin().start_request("PUT", path, headers) as connection:
        await advance_time(1)
        assert connection.status_code == (None if is_read else 401)

        await connection.send(bytes(length or 1))
        await connection.send_complete()

    # A connection with an unread body cannot carry another request.
    assert connection.status_code == (200 if is_authorized else 401)
    assert connection.headers.get("Connection") == (None if is_read else "close")


@pytest.mark.parametrize(
    ("path", "limit"), [("/lb/pause", MAX_BODY_BYTES), ("/lb/services", MAX_CONFIG_BYTES)]
)
@pytest.mark.virtual_time
async def test_body_size_limit_depends_on_the_path(path, limit):
    admin = Admin()
    assert (await admin.send("PUT", path, BEARER, data=bytes(limit))).status_code == 200
    assert (await admin.send("PUT", path, BEARER, data=bytes(limit + 1))).status_code == 413
