"""Starts the services that a deployment needs, and waits for the conditions of `depends_on`.

Compose waits for a condition only when it starts the dependent service, which here is not its job.

The load balancer's own service cannot carry the `depends_on`. Compose 2.26 would recreate it whenever it
recreates a dependency, such as a migration's container.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.cli.client import waiting
from loadbalancer.cli.compose.reading.observed import get_health
from loadbalancer.cli.compose.reading.plan import Plan
from loadbalancer.cli.compose.reading.project import ComposeProject, Container
from loadbalancer.cli.errors import CommandError
from loadbalancer.cli.output.steps import Step

POLL_SECONDS = 0.5


def start_dependencies(project: ComposeProject, plan: Plan) -> None:
    """Return when all of `plan.needs` is satisfied, or raise `CommandError`."""
    advice = f"nothing was deployed; for its output, run: {project.format_command('logs', *plan.before)}"
    project.run(
        *("up", "--detach", "--no-build", *plan.before),
        failure=f"a dependency or a migration has failed, and {advice}",
        step=("updating the dependencies", "updated the dependencies"),
    )

    if failure := wait_for(plan.needs, project.inspect_services):
        raise CommandError(f"{failure}, and {advice}", code=ErrorCode.DOCKER_ERROR)


def wait_for(
    needs: Mapping[str, Any], inspect: Callable[[Sequence[str]], Mapping[str, list[Container]]]
) -> str:
    """Wait for the conditions in a `depends_on`. Return why a required one cannot be met, if so."""
    pending = [name for name, need in needs.items() if need["condition"] != "service_started"]
    if not pending:
        return ""

    with Step(f"waiting for {', '.join(pending)}"):
        for _ in waiting.poll(interval=POLL_SECONDS):
            for name, containers in inspect(pending).items():
                failure = find_failure(needs[name]["condition"], containers)
                if failure and needs[name].get("required", True):
                    return f"{name} {failure}"
                if failure is not None:
                    pending.remove(name)
            if not pending:
                break
    return ""


def find_failure(condition: str, containers: Sequence[Container]) -> str | None:
    """Return why a service cannot meet a condition, an empty string if it does, or None if it still may."""
    is_decided = True
    for container in containers:
        state, health = container["State"], get_health(container)
        has_exited = state["Status"] in ("exited", "dead")
        if has_exited and (state["ExitCode"] or condition == "service_healthy"):
            return f"has exited with status {state['ExitCode']}"
        if condition == "service_healthy" and health not in ("starting", "healthy"):
            return "is unhealthy" if health else "has no health check"
        is_decided &= health == "healthy" if condition == "service_healthy" else has_exited
    return "" if is_decided else None
