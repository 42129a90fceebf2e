"""The readiness check of a container that was cloned from a template.

The engine runs a container's health check only at its interval, which is often a minute. While the container
starts, the load balancer therefore runs that check itself.
"""

import asyncio
from typing import Any

from aiodocker.containers import DockerContainer

from loadbalancer.backends.docker.health_command import run_health_command
from loadbalancer.config.container_template import build_healthcheck_command
from loadbalancer.error_codes import ErrorCode
from loadbalancer.errors import BackendError
from loadbalancer.fleet.health.probe import TEMPLATE_HOST
from loadbalancer.fleet.health.protocol_detection import PortProtocol, detect_protocol
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.model.reason_codes import Reason, ReasonCode

DEFAULT_TIMEOUT_SECONDS = 30.0
"""The engine's timeout for a health check that sets none."""

_REMEDIES = {
    PortProtocol.TLS: "turn TLS off in the service, and let the load balancer serve HTTPS",
    PortProtocol.FASTCGI: "make the web server in front of it the web service",
}


class TemplateReadinessCheck:
    """Implements `InstanceInspector.check_ready`: a web replica must speak plain HTTP, and every container
    must pass its health check.

    Args:
        config: The `Config` in the container's inspect data.
    """

    def __init__(self, instance: Instance, container: DockerContainer, config: dict[str, Any]) -> None:
        self._instance = instance
        self._container = container
        self._command = build_healthcheck_command(config)
        nanoseconds = (config.get("Healthcheck") or {}).get("Timeout") or 0
        self._timeout = nanoseconds / 1e9 or DEFAULT_TIMEOUT_SECONDS
        self._needs_protocol_check = not (instance.identity.is_worker or instance.version.spec.is_http2)

    async def __call__(self) -> str:
        """Return why the container is not ready, or an empty string if it is."""
        if self._needs_protocol_check and (problem := await self._check_protocol()):
            return problem
        self._needs_protocol_check = False
        return await self._run_healthcheck() if self._command else ""

    async def _check_protocol(self) -> str:
        instance = self._instance
        spec, port = instance.version.spec, instance.port
        if not instance.host:  # The container has exited, which is about to be reported.
            return Reason("it has no address", ReasonCode.HEALTH_CHECK_REFUSED)
        try:
            protocol = await detect_protocol(
                instance.host, port, spec.heartbeat_path or "/", spec.heartbeat_host or TEMPLATE_HOST
            )
        except TimeoutError:
            return Reason(f"it does not respond on port {port}", ReasonCode.HEALTH_CHECK_TIMEOUT)
        except OSError:
            message = f"it accepts no connection on port {port}; it must listen on all addresses (0.0.0.0)"
            return Reason(message, ReasonCode.PORT_UNREACHABLE)
        problem = f"does not speak plain HTTP on port {port}"
        if protocol in _REMEDIES:
            message = f"{instance.identity.hostname} {problem}, but {protocol}; {_REMEDIES[protocol]}"
            raise BackendError(
                Reason(message, ReasonCode.HEALTH_CHECK_BROKEN), code=ErrorCode.REPLICA_START_FAILED
            )
        return (
            "" if protocol is PortProtocol.HTTP else Reason(f"it {problem}", ReasonCode.HEALTH_CHECK_BROKEN)
        )

    async def _run_healthcheck(self) -> str:
        try:
            async with asyncio.timeout(self._timeout):
                failure = await run_health_command(self._container, self._command)
        except TimeoutError:
            failure = f"it did not finish within {self._timeout:g} s"
        except BackendError as error:
            failure = str(error)
        return failure and Reason.from_source(failure).wrap(
            "its healthcheck fails: ", code=ReasonCode.UNHEALTHY
        )
