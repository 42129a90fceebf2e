"""The environment variables that identify a replica, and their expansion in its command line."""

import os
from collections.abc import Mapping

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.service_spec import ServiceVersion
from loadbalancer.config.services import is_default_sample
from loadbalancer.config.values.shell import REPLICA_VARIABLE
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.shared_secret import TOKEN_ENV_VAR, FleetToken


def build_replica_env(
    identity: ReplicaIdentity, version: ServiceVersion, port: int, token: FleetToken | None
) -> dict[str, str]:
    """Return the environment variables that the load balancer sets for a replica.

    Args:
        port: The port on which the replica must listen. A worker is not told about it.
        token: The secret that replicas share, or None if they need none.
    """
    replica_env = {
        "PORT": str(port),
        # Next.js and others take HOSTNAME for the address to listen on, so the user's value wins.
        "HOSTNAME": dict(version.spec.env).get("HOSTNAME", identity.hostname),
        "SERVER_ID": identity.hostname,
        "SERVER_NUMBER": str(identity.number),
        "SERVER_VERSION": str(version.number),
    }
    if identity.is_worker:
        del replica_env["PORT"]
    if token is not None and (token.is_for_peers or is_default_sample(version.spec)):
        replica_env[TOKEN_ENV_VAR] = token.value
    return replica_env


def check_env_size(environ: Mapping[str, str]) -> None:
    """Raise `BackendError` if the environment is too large; see execve(2), "Limits on size of arguments"."""
    page, total = os.sysconf("SC_PAGE_SIZE"), 0
    hint = "put large values into files, not into --env or --env-file"
    for name, value in environ.items():
        size = len(f"{name}={value}\0".encode(errors="replace"))
        if size > (limit := 32 * page):
            raise BackendError(
                f"the variable {name[:80]} has {size:,} bytes, and the system allows {limit:,}: {hint}",
                code=ErrorCode.ENVIRONMENT_TOO_LARGE,
            )
        total += size + 8  # Each variable also needs a pointer.
    if total > (limit := os.sysconf("SC_ARG_MAX") - page):  # A page is left for argv and replica variables.
        raise BackendError(
            f"the variables have {total:,} bytes, and the system allows {limit:,}: {hint}",
            code=ErrorCode.ENVIRONMENT_TOO_LARGE,
        )


def expand_variables(argument: str, replica_env: dict[str, str]) -> str:
    """Expand `$PORT`, `$HOSTNAME`, `$SERVER_ID` and `$SERVER_NUMBER` in a command argument.

    Other references are left unchanged for any shell that the command starts.
    """
    return REPLICA_VARIABLE.sub(lambda match: replica_env.get(match[1] or match[2], match[0]), argument)
