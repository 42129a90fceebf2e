"""Defaults and names that the client commands share with the server.

This module imports only the standard library, so that a client command does not have to load the schema of
the options.
"""

import os
from pathlib import Path
from typing import Final

ENV_PREFIX = "LB_"

DEFAULT_HOST, DEFAULT_PORT, DEFAULT_REPLICAS = "127.0.0.1", 5000, 3
"""The defaults of `--host`, `--port` and `--replicas`."""

DEFAULT_RING: Final = "default"
"""The default of `--ring`."""

DEFAULT_SERVICE = "default"
"""The name of the service that the top-level options describe."""

DEFAULT_BATCH_SIZE, DEFAULT_CANARY_PERCENT, DEFAULT_BAKE_SECONDS = 1, 10, 10.0
"""The defaults of `deploy --batch`, `--canary` and `--bake`."""


def get_state_folder() -> Path:
    """Return the program's per-user state directory (XDG Base Directory Specification)."""
    return Path(os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")) / "loadbalancer"


def format_listen_url(text: str) -> str:
    """Return the URL that the CLI uses to connect to an `--admin-listen` address."""
    path = text.removeprefix("unix:")
    return f"unix:{path}" if path.startswith("/") else f"http://{text}"


DEFAULT_START_TIMEOUT_SECONDS = 30.0

UNNAMED_IMAGE_REPOSITORY = "loadbalancer-built"
"""The repository name for images that the user did not name."""

COMPOSE_PROJECT_PREFIX = "compose."
"""On a server, this keeps the routes to a Compose project apart from an lb.toml project of the same name."""

PREDECESSOR_VARIABLE = "LOADBALANCER_PREDECESSOR"
"""The environment variable in which `up` names the container that it restores if an upgrade fails."""

RELAYED_PORTS_VARIABLE = "LOADBALANCER_RELAYED_PORTS"
"""The environment variable in which `up` lists the ports for `net.relay`, separated by spaces."""

OTLP_HEADERS_VARIABLE = "OTEL_EXPORTER_OTLP_HEADERS"
"""The standard environment variable for a collector's headers, such as a token: `name=value,name=value`."""
