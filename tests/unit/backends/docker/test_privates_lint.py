"""The lint rule that keeps aiodocker's private parts in the client."""

import pytest

from tests.support.folders import write_files
from tools.lint.aiodocker_privates import find_violations

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("module", "source", "violations"),
    [
        ("backends/swarm/poller", "self._docker._query_json('nodes')", 1),
        ("backends/docker/streams/logs", "stream._resp", 1),
        ("platform/standby/tunnel", "send = docker._query", 1),
        ("backends/swarm/peers", "class Peer(client.EngineClient): pass", 1),
        ("backends/docker/engine_api", "docker._query('_ping')", 0),
        ("backends/docker/streams/logs", "self._container.show()", 0),
        ("platform/logs/search", "database._query()", 0),
    ],
)
def test_private_part_is_reported_outside_the_client(tmp_path, module, source, violations):
    root = write_files(tmp_path / "project", {f"loadbalancer/{module}.py": source})
    assert len(list(find_violations(root))) == violations
