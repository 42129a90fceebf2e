"""A deployment judges the new version by the WebSockets that it has forced to reconnect."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest
from websockets.exceptions import ConnectionClosed, InvalidStatus
from websockets.sync.client import connect

from loadbalancer.api.log_codes import LogCode
from tests.support.adoption_scenario import is_running
from tests.support.deployments import run_cli
from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, eventually, replica_command
from tests.support.shop_project import describe

CLIENTS = 30

CONFIG = f"""
[service.chat]
command = {json.dumps(replica_command("websockets_echo"))}
replicas = 1
bake = 3
skew-window = 5
drain-timeout = 0.2
"""


@pytest.mark.long
@pytest.mark.parametrize("options", [(), ("--workers", "2")], ids=["alone", "workers"])
@pytest.mark.parametrize(
    ("variable", "state"),
    [("FAIL_HANDSHAKES=1", "rolled-back"), ("REFUSE_HANDSHAKES=1", "rolled-back"), ("A=1", "done")],
)
def test_reconnections_decide_the_deployment_of_a_single_replica(tmp_path, variable, state, options):
    config = tmp_path / "server.toml"
    config.write_text(CONFIG)

    with LoadBalancer("--config", str(config), *options, replicas=None) as lb, ExitStack() as stack:
        lb.wait_for(LogCode.READY)
        url = f"ws://127.0.0.1:{lb.port}/"
        sockets = [stack.enter_context(connect(url, open_timeout=WAIT_TIMEOUT)) for _ in range(CLIENTS)]
        (old,) = describe(lb, "replicas", "chat")["replicas"]

        config.write_text(f'{CONFIG}env = ["{variable}"]')
        pool = stack.enter_context(ThreadPoolExecutor())
        deployment = pool.submit(run_cli, lb, "apply", str(config))

        with pytest.raises(ConnectionClosed):
            sockets[0].recv(WAIT_TIMEOUT)
        eventually(lambda: not is_running(old["id"]), "the old replica has stopped")

        for _ in range(CLIENTS):
            with suppress(InvalidStatus):
                stack.enter_context(connect(url, open_timeout=WAIT_TIMEOUT))

        deployment.result()
        assert describe(lb, "deploy", "chat")["state"] == state
