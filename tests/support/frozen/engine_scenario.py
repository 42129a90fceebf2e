"""The services that a release runs in containers before it is frozen.

default    the unnamed service; it has data in an anonymous volume, and `deploy` has set a variable
shop-RUN   two images, with a worker, a cron job, static files, a named volume, passwords and routes

From release 1.4.0 on, only the second version of the shop names its volume. The volume is then seeded with
the data of the first version's containers.
"""

from pathlib import Path
from typing import Any

from tests.support.folders import write_files
from tests.support.frozen.scenario import SHOP_REQUESTS, TIMEOUTS, Scenario


class EngineScenario(Scenario):
    """Writes the files of those services. Their names contain `run`, because containers share the engine."""

    def __init__(self, release: str, root: Path, run: str) -> None:
        super().__init__(release, root, upstream_port=0)
        self.run = run
        self.shop = f"shop-{run}"

    def write_server(self) -> None:
        # The replicas that it starts by itself would be called Server-1, Server-2 …, so `/add` names one.
        text = self._select(
            ("0.1.0", f'backend = "docker"\nfleet = "test-{self.run}"\nimage = "frozen-{self.run}:1"'),
            ("0.1.0", f"replicas = 0\nstop-timeout = 1\n{TIMEOUTS}"),
            ("1.0.2", "skew-window = 0"),
        )
        if not self.has("1.1.0"):
            text += self._build_shop_table(1)
        write_files(self.root / "server", {"lb.toml": text})

    def _describe_code(self, number: int) -> str:
        volume = "" if number == 1 and self.has("1.4.0") else f'volume = ["orders-{self.run}:/app/data"]'
        return self._select(
            ("1.0.0", f'image = "frozen-{self.run}:{number}"\n{volume}'),
            ("1.0.0", "stop-timeout = 1"),
            ("1.0.2", 'static = { "/static" = "/app/public" }'),
        )

    def write_shop(self, number: int) -> Path:
        return write_files(self.root / self.shop, {"lb.toml": self._build_shop_table(number)})

    def build_outline(self) -> dict[str, Any]:
        requests = self._select(("0.1.0", "other.test/"), *SHOP_REQUESTS).splitlines()
        if not self.has("1.0.0"):
            return {"hostnames": [], "requests": requests}

        services = {name: ["versions", "replicas"] for name in ("default", self.shop)}
        if self.has("1.0.2"):
            services[self.shop] += ["workers", "cron"]
        return {"services": services, "requests": requests}
