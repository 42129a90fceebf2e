"""The database of docs/guides/postgresql.md under numbered inserts, which the tests of each backend run."""

import asyncio
import re
import shlex
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Self

import asyncpg

from loadbalancer.api.log_codes import LogCode
from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, eventually
from tests.support.log_scenario import run

GUIDE = (Path(__file__).parents[2] / "docs/guides/postgresql.md").read_text()
PASSWORD = "secret"

_CONNECTION_ERRORS = (
    OSError,
    TimeoutError,
    asyncpg.PostgresError,
    asyncpg.InterfaceError,
    asyncpg.InternalClientError,
)


def read_guide_config(title: str) -> str:
    """Return the guide's configuration with this title, without the application and the timeouts."""
    (text,) = re.findall(rf"```toml\n# lb.toml, {title}\n(.*?)```", GUIDE, re.DOTALL)
    return re.sub(r"(?m)^(start|stop)-timeout = .*\n", "", text.partition("[service.shop]")[0])


def read_guide_script() -> str:
    """Return the script that starts the database as a process."""
    (script,) = re.findall(r"`db/start.sh`:\n\n```sh\n(.*?)```", GUIDE, re.DOTALL)
    return str(script)


class Inserter:
    """Inserts 1, 2, 3 … during a `with` block. Like a connection pool, it disconnects only after an error.

    Args:
        find_server: Returns the host and the port, or an empty host while there is no server.
    """

    def __init__(self, find_server: Callable[[], tuple[str, int]]) -> None:
        self._find_server = find_server
        self.acknowledged: list[int] = []
        self.connections = 0
        self._number = 0
        self._is_done = False
        self._thread = threading.Thread(target=lambda: asyncio.run(self._run()))

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_done = True
        self._thread.join()

    def wait_for_more(self) -> None:
        count = len(self.acknowledged)
        eventually(lambda: len(self.acknowledged) > count + 20, "rows are being inserted")

    async def _run(self) -> None:
        while not self._is_done:
            host, port = self._find_server()
            with suppress(*_CONNECTION_ERRORS):
                if host:
                    await self._insert(f"postgresql://postgres:{PASSWORD}@{host}:{port}/shop")
            await asyncio.sleep(0.1)

    async def _insert(self, url: str) -> None:
        connection = await asyncpg.connect(url, timeout=2, command_timeout=WAIT_TIMEOUT, ssl=False)
        self.connections += 1
        try:
            await connection.execute("CREATE TABLE IF NOT EXISTS numbers (number integer PRIMARY KEY)")
            while not self._is_done:
                self._number += 1
                await connection.execute("INSERT INTO numbers VALUES ($1)", self._number)
                self.acknowledged.append(self._number)
                await asyncio.sleep(0.005)
        finally:
            connection.terminate()


def check_database(lb: LoadBalancer, service: str, inserter: Inserter, host: str, folder: Path) -> None:
    """Replace the database in every way, and then dump and restore it. No acknowledged row may be lost."""
    client = [sys.executable, "-m", "loadbalancer", "run", "--url", f"http://127.0.0.1:{lb.port}"]

    def query(statement: str) -> list[str]:
        psql = ("psql", "--host", host, "--dbname", "shop", "--no-psqlrc", "-At", "--command", statement)
        return subprocess.check_output([*client, "--no-input", "--", *psql], text=True).splitlines()

    lb.wait_for(LogCode.REPLICA_UP)
    with inserter:
        inserter.wait_for_more()
        run(lb, "restart", f"{service}.server")
        inserter.wait_for_more()
        run(lb, "deploy", "--env", "A=1", "--bake", "0")
        inserter.wait_for_more()
        assert lb.stop() == 0
        mark = lb.mark()
        lb.start()
        lb.wait_for(LogCode.REPLICA_UP, after=mark)
        inserter.wait_for_more()
        connections = inserter.connections
        run(lb, "hot-restart")
        inserter.wait_for_more()
        assert inserter.connections == connections, "a hot restart leaves the database running"
        run(lb, "restart", f"{service}.server")  # The new load balancer stops the server that it has adopted.
        inserter.wait_for_more()
    rows = query("SELECT number FROM numbers ORDER BY 1")
    assert {*inserter.acknowledged} <= {*map(int, rows)}
    output = "\n".join(run(lb, "logs", "--since", "1h"))
    assert output.count("database system was shut down at") >= 5
    assert "automatic recovery" not in output
    lb.assert_not_logged(LogCode.STOP_TIMEOUT_EXCEEDED, LogCode.REPLICA_DOWN)

    def run_guide(section: str) -> None:
        text = GUIDE.partition(f"## {section}")[2].partition("\n## ")[0]
        for line in re.findall(r"(?m)^loadbalancer run --service db (.*)", text):
            arguments = line.replace("--host db", f"--host {host}").replace("~", shlex.quote(str(folder)))
            subprocess.run(f"{shlex.join(client)} {arguments}", shell=True, check=True, input=b"")

    # A later migration has added a foreign key, which `pg_restore --clean` could not get past.
    run_guide("Take a dump")
    query("DELETE FROM numbers; CREATE TABLE later (number integer REFERENCES numbers)")
    run_guide("Restore a dump")
    assert query("SELECT number FROM numbers ORDER BY 1") == rows
