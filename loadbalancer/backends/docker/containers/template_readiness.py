"""The checks of a container that was cloned from a template: its protocol, and its `healthcheck`."""

import asyncio

from aiodocker.containers import DockerContainer

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.backends.docker.containers.health_command import run_health_command
from loadbalancer.backends.docker.engine_types import ContainerConfig
from loadbalancer.config.container_template import build_healthcheck_command
from loadbalancer.errors import BackendError
from loadbalancer.fleet.health.probe.prober import TEMPLATE_HOST
from loadbalancer.fleet.health.probe.protocol_detection import PortProtocol, detect_protocol
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode

DEFAULT_TIMEOUT_SECONDS = 30.0
"""The engine's timeout for a health check that sets none."""

_REMEDIES = {
    PortProtocol.TLS: "turn TLS off in the service, and let the load balancer serve HTTPS",
    PortProtocol.FASTCGI: "make the web server in front of it the web service",
}


class TemplateReadinessCheck:
    """Implements `InstanceInspector.check_ready`: a web replica must speak plain HTTP."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance

    async def __call__(self) -> str:
        """Return why the container is not ready, or an empty string if it is."""
        instance = self._instance
        spec, port = instance.version.spec, instance.port
        if instance.identity.is_worker or spec.is_http2:
            return ""
        if not instance.host:  # The container has exited, which is about to be reported.
            return Reason("it has no address", ReasonCode.HEALTH_CHECK_REFUSED)

        try:
            protocol = await detect_protocol(
                instance.host, port, spec.heartbeat_path or "/", spec.heartbeat_host or TEMPLATE_HOST
            )
        except TimeoutError:
            return Reason(f"it does not respond on port {port}", ReasonCode.HEALTH_CHECK_TIMEOUT)
        except OSError:
            return Reason(f"it accepts no connection on port {port}", ReasonCode.PORT_UNREACHABLE)

        # Waiting does not help a server that speaks another known protocol, so its start fails at once.
        problem = f"does not speak plain HTTP on port {port}"
        if protocol in _REMEDIES:
            message = f"{instance.identity.hostname} {problem}, but {protocol}; {_REMEDIES[protocol]}"
            raise BackendError(
                Reason(message, ReasonCode.HEALTH_CHECK_BROKEN), code=ErrorCode.REPLICA_START_FAILED
            )
        return (
            "" if protocol is PortProtocol.HTTP else Reason(f"it {problem}", ReasonCode.HEALTH_CHECK_BROKEN)
        )


def get_start_period(config: ContainerConfig) -> float:
    """Return the `--start-period` of a container's health check in seconds, or 0 if it has none."""
    return ((config.get("Healthcheck") or {}).get("StartPeriod") or 0) / 1e9


async def run_healthcheck(container: DockerContainer, config: ContainerConfig) -> str:
    """Implements `InstanceInspector.run_healthcheck`.

    Args:
        config: The `Config` in the container's inspect data.
    """
    timeout = (config["Healthcheck"].get("Timeout") or 0) / 1e9 or DEFAULT_TIMEOUT_SECONDS
    try:
        async with asyncio.timeout(timeout):
            failure = await run_health_command(container, build_healthcheck_command(config))
    except TimeoutError:
        failure = f"it did not finish within {timeout:g} s"
    except BackendError as error:
        failure = str(error)

    if not failure:
        return ""
    return Reason.from_source(failure).wrap("its healthcheck fails: ", code=ReasonCode.UNHEALTHY)
