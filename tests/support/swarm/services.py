"""The configuration of a second service on a Swarm."""

from tests.support.swarm.engines import IMAGE, OverlayNetwork


def api_service(anchor: OverlayNetwork, replicas: int) -> str:
    return f"""
[service.api]
network = "{anchor.name}"
image = "{IMAGE}"
swarm-config = ["{anchor.name}:/replica.py"]
command = "python /replica.py"
env = ["HOST=0.0.0.0"]
start-timeout = 60
stop-timeout = 5
path = "/api"
strip-path = true
replicas = {replicas}
"""
