"""A configuration whose services are in different states of health."""

import json

from tests.support.harness import HEARTBEAT_TIMEOUT, PYTHON, replica_command

SERVICES = f"""
[service.shop]
command = {json.dumps(replica_command("plain"))}
host = "shop.example"
heartbeat-timeout = {HEARTBEAT_TIMEOUT}
replicas = 2

[service.blog]
command = {json.dumps(f"{PYTHON} -c 'import nosuch'")}
host = "blog.example"
replicas = 1
"""
