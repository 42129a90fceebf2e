"""Databases for the tests. Each test gets a new database of SQLite or PostgreSQL.

The fixture `database_url` gives both, one after the other. It is for code that differs between them: locks,
clocks, notifications, and statements of their own dialects.
"""

import os
import uuid
from collections.abc import AsyncIterator
from pathlib import Path

import asyncpg
import pytest
import pytest_asyncio
from sqlalchemy import make_url

from tests.support.bookings.database import DATABASE_URL_VARIABLE
from tests.support.bookings.nodes import NodeClient, run_nodes
from tests.support.harness import WAIT_TIMEOUT


async def _execute(server: str, statement: str) -> None:
    connection = await asyncpg.connect(server, timeout=WAIT_TIMEOUT)
    try:
        await connection.execute(statement)
    finally:
        await connection.close()


@pytest.fixture
async def postgresql() -> AsyncIterator[str]:
    """Yield the URL of a new, empty database of PostgreSQL."""
    server = os.environ.get(DATABASE_URL_VARIABLE)
    if not server:
        pytest.skip(f"no PostgreSQL: {DATABASE_URL_VARIABLE} names none")
    name = f"test_{uuid.uuid4().hex[:12]}"
    await _execute(server, f"CREATE DATABASE {name}")
    yield make_url(server).set(database=name).render_as_string(hide_password=False)
    await _execute(server, f"DROP DATABASE {name} WITH (FORCE)")


@pytest.fixture
def sqlite(tmp_path: Path) -> str:
    """Return the URL of a new, empty database of SQLite."""
    return f"sqlite:///{tmp_path}/bookings.sqlite3"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared_node(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[NodeClient]:
    """A node for all tests of a module that leave its database as it is."""
    async with run_nodes(f"sqlite:///{tmp_path_factory.mktemp('shared')}/bookings.sqlite3") as (client,):
        yield client


@pytest.fixture(params=["sqlite", "postgresql"])
def database_url(request: pytest.FixtureRequest) -> str:
    """Return the URL of a new, empty database: once of SQLite, once of PostgreSQL."""
    url: str = request.getfixturevalue(request.param)
    return url
