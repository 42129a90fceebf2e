"""A node loses only its overlay network, so that Swarm still calls it ready."""

from loadbalancer.api.log_codes import LogCode
from tests.support.error_assertions import assert_mentions
from tests.support.harness import eventually
from tests.support.swarm.engines import WAIT_TIMEOUT_SECONDS, OverlayNetwork, SwarmLoadBalancer


def test_unreachable_replica_is_kept_and_returns(anchor: OverlayNetwork) -> None:
    engines = anchor.engines
    *_, node = engines.nodes
    with SwarmLoadBalancer(anchor, "--heartbeat-timeout", "2", replicas=len(engines.nodes)) as lb:
        services = engines.services(anchor.name)
        name, original = next(item for item in lb.state().items() if item[1]["node"] == node)
        mark = lb.mark()

        try:
            engines.run("cut-overlay", node)
            assert lb.wait_for(LogCode.NODE_UNREACHABLE, after=mark)["node"] == node
            lb.wait_for(LogCode.REPLICA_UP, after=mark, replica=name)

            assert lb.state()[name]["node"] != node
            assert services.items() < engines.services(anchor.name).items()
            assert_mentions(lb.call("GET", "/lb/status").body.decode(), node, "4789/udp")
        finally:
            engines.run("plug-overlay", node)

        eventually(
            lambda: engines.services(anchor.name) == services,
            "the temporary replacement is gone",
            WAIT_TIMEOUT_SECONDS,
        )
        assert lb.state()[name]["id"] == original["id"]
