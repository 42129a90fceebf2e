"""A load balancer with containers as replicas, whose names no other test has."""

from collections.abc import Mapping

from loadbalancer.api.log_codes import LogCode
from tests.support.docker.engine import ROOT
from tests.support.harness import LoadBalancer, request


def build_replica_options(name: str) -> tuple[str, ...]:
    """Return the options for replicas that run a server of `tests/replicas`."""
    mounted = f"{ROOT}/tests/replicas/{name}.py:/{name}.py:ro"
    return ("--command", f"python /{name}.py", "--env", "HOST=0.0.0.0", "--volume", mounted)


class DockerBalancer(LoadBalancer):
    """A load balancer with `--backend docker`. It runs for the duration of a `with` block.

    Args:
        fleet: Name of the fleet, from the fixture `fleet`. The replicas are called `FLEET-1`, `FLEET-2` …
        options: Further options of `serve`. The replicas are those of `tests/replicas/plain.py`, unless an
            option `--command` names others.
        replicas: Number of replicas. Those that an earlier load balancer has left count.
        env: Variables to add to the environment.
    """

    def __init__(
        self, fleet: str, *options: str, replicas: int = 2, env: Mapping[str, str] | None = None
    ) -> None:
        if "--command" not in options:
            options = (*build_replica_options("plain"), *options)
        # The engine tells who has ended. Late heartbeats would end healthy replicas on a busy machine.
        options = ("--heartbeat-timeout", "20", *options)
        # Those that it starts by itself are called Server-1, Server-2 …, so `start` adds ours.
        super().__init__("--backend", "docker", "--fleet", fleet, *options, replicas=0, env=env)
        token = (env or {}).get("LB_ADMIN_TOKEN", "")
        self._headers = {"Authorization": f"Bearer {token}"} if token else {}
        self.names = [f"{fleet}-{number}" for number in range(1, replicas + 1)]

    def start(self) -> None:
        """Start the load balancer, or restart it after `kill`, and wait until its replicas are up."""
        mark = self.mark()
        super().start()
        try:
            # The next start of this load balancer finds them; another one on the fleet may, too.
            if mark == 0 and (missing := sorted({*self.names} - {*self.members()})):
                added = self.call("POST", "/add", {"n": len(missing), "hostnames": missing}, self._headers)
                assert added.status == 200, added.body
            for name in self.names:
                self.wait_for(LogCode.REPLICA_UP, after=mark, replica=name)
        except BaseException:
            self.kill()
            raise

    def container_ids(self) -> dict[str, str]:
        """Return the id of each replica's container by its hostname."""
        return {name: replica["id"] for name, replica in self.state().items()}

    def request_status(self, method: str = "GET", path: str = "/home") -> int:
        """Send a request, and return its status."""
        return request(self.port, method, path).status
