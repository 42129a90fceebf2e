"""A node or a task loses only its overlay network, so that Swarm notices nothing."""

from loadbalancer.api.log_codes import LogCode
from tests.support.assertions import assert_mentions
from tests.support.harness import eventually
from tests.support.swarm.engines import IMAGE, WAIT_TIMEOUT_SECONDS, OverlayNetwork, SwarmLoadBalancer

DISABLE_INTERFACES = """
import fcntl, socket, struct

SIOCSIFFLAGS = 0x8914
for _, name in socket.if_nameindex():
    fcntl.ioctl(socket.socket(), SIOCSIFFLAGS, struct.pack("16s24x", name.encode()))
"""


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


def test_silent_replica_on_a_working_node_is_restarted(anchor: OverlayNetwork) -> None:
    engines = anchor.engines
    options = ("--update-order", "stop-first", "--placement", f"node.hostname=={engines.manager}")
    with SwarmLoadBalancer(anchor, "--heartbeat-timeout", "2", *options, replicas=2) as lb:
        (name, silent), (other, healthy) = lb.state().items()
        mark = lb.mark()

        engines.docker(
            *("run", "--rm", "--network", f"container:{silent['id']}", "--cap-add", "NET_ADMIN"),
            *(IMAGE, "python", "-c", DISABLE_INTERFACES),
        )
        lb.wait_for(LogCode.REPLICA_UP, after=mark, replica=name)

        assert lb.state()[name]["id"] != silent["id"]
        assert lb.state()[other]["id"] == healthy["id"]
