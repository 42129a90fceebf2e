"""The `HEALTHCHECK` of a new version, on another node than the leader's. The rules are tested in memory, in
`tests/unit/platform/deploy/test_image_healthcheck.py`.
"""

import subprocess
import sys
import tempfile
from contextlib import ExitStack

from loadbalancer.api.log_codes import LogCode
from loadbalancer.fleet.rules.reason_codes import ReasonCode
from tests.support.assertions import assert_mentions
from tests.support.swarm.engines import IMAGE, WAIT_TIMEOUT_SECONDS, SwarmLoadBalancer, promote

CHECK = 'test "$OK" = 1 -a ! -e /tmp/ill || { echo no database; exit 1; }'

# Swarm reports no failure for a program that exits with 0 when it is stopped.
SERVER = (
    'python -c "import http.server as h, os, signal; signal.signal(15, lambda *_: os._exit(0)); '
    "h.ThreadingHTTPServer(('', 5000), h.SimpleHTTPRequestHandler).serve_forever()\""
)


def make_images(anchor, stack, node):
    """Put two images on the manager and on `node`. Swarm runs the check of the first only after an hour."""
    docker = anchor.engines.docker
    images = {f"{anchor.name}:{interval}": interval for interval in ("1h", "1s")}
    container = docker("create", IMAGE)
    for image, interval in images.items():
        docker("commit", "--change", f"HEALTHCHECK --interval={interval} CMD {CHECK}", container, image)
    docker("rm", container)

    with tempfile.NamedTemporaryFile() as saved:
        docker("save", "--output", saved.name, *images)
        docker("load", "--input", saved.name, node=node)
    for each in (anchor.engines.manager, node):
        stack.callback(docker, "rmi", "--force", *images, node=each)
    return images


def deploy(lb, image, *, passes, status):
    argv = [sys.executable, "-m", "loadbalancer", "deploy", "--url", f"http://127.0.0.1:{lb.port}"]
    argv += ["--image", image, "--env", f"OK={int(passes)}", "--bake", "0", "--start-timeout", "20"]
    done = lb.run_in_network(
        lambda: subprocess.run(argv, capture_output=True, text=True, timeout=WAIT_TIMEOUT_SECONDS)
    )
    output = " ".join((done.stdout + done.stderr).split())
    assert done.returncode == status, output
    return output


def test_a_check_runs_on_every_node_with_a_load_balancer(anchor):
    engines = anchor.engines
    second = [*engines.nodes][1]
    placement = f"node.hostname=={second}"
    options = ("--standby", "--heartbeat-path", "/", "--replicas", "1", "--placement", placement)

    with ExitStack() as stack:
        rare, frequent = make_images(anchor, stack, second)
        promotion = stack.enter_context(ExitStack())
        leader = stack.enter_context(SwarmLoadBalancer(anchor, *options, replicas=1, command=SERVER))

        # A worker has no load balancer, so only an image without a check causes no warning.
        assert "HEALTHCHECK" not in deploy(leader, IMAGE, passes=False, status=0)
        assert_mentions(deploy(leader, rare, passes=False, status=0), "HEALTHCHECK", second)

        promotion.enter_context(promote(engines, second))
        stack.enter_context(SwarmLoadBalancer(anchor, *options, replicas=0, node=second, command=SERVER))
        leader.wait_for(LogCode.NODE_CONNECTED)

        # The old version fails its check too, which would excuse the new one on a single engine.
        assert_mentions(deploy(leader, rare, passes=False, status=1), "no database")
        assert "HEALTHCHECK" not in deploy(leader, frequent, passes=True, status=0)

        mark = leader.mark()
        container = engines.docker(
            "ps", "--quiet", "--latest", f"--filter=network={anchor.name}", node=second
        )
        engines.docker("exec", container, "touch", "/tmp/ill", node=second)
        down = leader.wait_for(LogCode.REPLICA_DOWN, after=mark)
        assert down["reason_code"] == ReasonCode.UNHEALTHY
        assert_mentions(down["reason"], "no database")
