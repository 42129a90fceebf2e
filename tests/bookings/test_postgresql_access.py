"""A node accepts the URLs that providers print, and says once why PostgreSQL does not let it work."""

import json
import ssl
import uuid
from contextlib import asynccontextmanager
from urllib.parse import parse_qs, urlsplit

import asyncpg
import pytest
from sqlalchemy import make_url

from server.bookings.app import make_app
from server.bookings.database import DatabaseErrorKind, classify_error
from server.bookings.node import BookingNode
from server.bookings.postgresql_url import build_driver_arguments
from server.bookings.settings import load_settings
from server.services import ServiceConfigError
from tests.support.bookings.nodes import run_nodes, wait_until_ready
from tests.support.harness import wait_until


@pytest.fixture
async def owner(postgresql):
    """A connection of the user who owns the test's database."""
    connection = await asyncpg.connect(postgresql)
    yield connection
    await connection.close()


@pytest.fixture
def log_lines(monkeypatch):
    lines = []
    monkeypatch.setattr("server.bookings.database_monitor.write_log_line", lines.append)
    return lines


@asynccontextmanager
async def run_failing_node(url):
    """Yield a node once it knows why it cannot open its database."""
    node = BookingNode(load_settings({"DATABASE_URL": url, "REQUEST_TIMEOUT": "60"}), "Server-1")

    async def has_reason():
        return bool(node.monitor.reason)

    async with make_app(node).test_app():
        await wait_until(has_reason)
        yield node


@pytest.mark.parametrize(
    "query",
    [
        "sslmode=prefer&channel_binding=require&connect_timeout=15",
        "sslmode=disable&supa=base-pooler.x&application_name=shop",
        "options=-c%20work_mem%3D8MB",
        "ssl=prefer&prepared_statement_cache_size=0",
        "ssl=false",
    ],
)
async def test_node_books_and_listens_with_parameters_in_its_url(postgresql, owner, query):
    async def is_listening():
        return await owner.fetchval(
            "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND query LIKE 'LISTEN%'"
        )

    async with run_nodes(f"{postgresql}?{query}") as (client,):
        await client.put_offer(5)
        assert (await client.book(2)).status == 201
        await wait_until(is_listening)


@pytest.mark.parametrize(
    ("query", "kind", "detail"),
    [
        ("sslmode=require", DatabaseErrorKind.UNREACHABLE, "SSL"),  # The test's server has no certificate.
        ("ssl=true", DatabaseErrorKind.UNREACHABLE, "SSL"),
        ("sslmode=always", DatabaseErrorKind.MISCONFIGURED, "sslmode"),
        ("password=wrong", DatabaseErrorKind.MISCONFIGURED, "password"),
        ("database=absent", DatabaseErrorKind.MISCONFIGURED, "absent"),
        ("target_session_attrs=standby", DatabaseErrorKind.UNREACHABLE, "standby"),
        ("options=-c%20default_transaction_read_only%3Don", DatabaseErrorKind.FORBIDDEN, "read-only"),
        ("options=-c%20search_path%3Dabsent", DatabaseErrorKind.FORBIDDEN, "schema"),
        ("options=-c%20absent%3D1", DatabaseErrorKind.REJECTED, "absent"),
    ],
)
async def test_unusable_database_gets_a_reason_and_no_traceback(
    postgresql, log_lines, caplog, query, kind, detail
):
    async with run_failing_node(f"{postgresql}?{query}") as node:
        assert node.monitor.reason == kind.value

    (line,) = log_lines
    assert detail in json.loads(line)["detail"]
    assert make_url(postgresql).password not in line
    assert not [record for record in caplog.records if record.exc_info]


async def test_node_becomes_ready_when_its_user_may_create_tables(postgresql, owner, log_lines):
    role = f"guest_{uuid.uuid4().hex[:12]}"
    await owner.execute(
        f"CREATE ROLE {role} LOGIN PASSWORD 'guest'; REVOKE CREATE ON SCHEMA public FROM PUBLIC"
    )
    url = make_url(postgresql).set(username=role, password="guest").render_as_string(hide_password=False)

    try:
        async with run_failing_node(url) as node:
            assert node.monitor.reason == DatabaseErrorKind.FORBIDDEN.value

            await owner.execute(f"GRANT CREATE ON SCHEMA public TO {role}")
            await wait_until_ready(node)
    finally:
        await owner.execute(f"DROP OWNED BY {role}; DROP ROLE {role}")

    assert [json.loads(line)["state"] for line in log_lines[:2]] == ["opening", "ready"]


async def test_table_of_another_application_gets_a_reason(postgresql, owner):
    await owner.execute("CREATE TABLE offers (title text)")

    async with run_failing_node(postgresql) as node:
        assert node.monitor.reason == DatabaseErrorKind.REJECTED.value


@pytest.mark.parametrize(
    "error", [asyncpg.UniqueViolationError, asyncpg.DivisionByZeroError, asyncpg.PostgresSyntaxError]
)
def test_bug_of_the_service_is_no_failure_of_the_database(error):
    assert classify_error(error()) is None


def test_unsupported_parameter_is_refused_by_name():
    with pytest.raises(ServiceConfigError, match=r"DATABASE_URL.*pgbouncer") as refusal:
        load_settings({"DATABASE_URL": "postgres://shop:secret@127.0.0.1/shop?pgbouncer=true"})

    assert "secret" not in str(refusal.value)


def test_root_certificates_of_the_system_imply_a_full_check():
    settings = load_settings({"DATABASE_URL": "postgres://shop@127.0.0.1/shop?sslrootcert=system"})

    parameters = parse_qs(urlsplit(build_driver_arguments(settings.url)["dsn"]).query)

    assert parameters["sslmode"] == ["verify-full"]
    assert parameters["sslrootcert"][0] in ssl.get_default_verify_paths()


@pytest.mark.parametrize(
    ("query", "mode"),
    [
        ("ssl=true", "require"),
        ("ssl=true&sslmode=verify-ca", "verify-ca"),
        ("ssl=true&sslrootcert=system", "verify-full"),
    ],
)
def test_ssl_flag_requires_tls_and_weakens_no_check(query, mode):
    settings = load_settings({"DATABASE_URL": f"postgres://shop@127.0.0.1/shop?{query}"})

    arguments = build_driver_arguments(settings.url)

    assert "ssl" not in arguments
    assert parse_qs(urlsplit(arguments["dsn"]).query)["sslmode"] == [mode]
