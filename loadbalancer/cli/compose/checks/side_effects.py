"""Warns of the keys in `x-loadbalancer` that act otherwise than they do in an `lb.toml`. No I/O."""

from collections.abc import Iterator

from loadbalancer.api.advice import format_keys
from loadbalancer.cli.compose.reading import model as queries
from loadbalancer.cli.compose.reading import tables
from loadbalancer.cli.compose.reading.plan import Plan, WebPlan
from loadbalancer.cli.compose.reading.settings import EXTENSION
from loadbalancer.cli.project.file import ServiceTable
from loadbalancer.config.access_controls import ACCESS_CONTROLS, list_control_keys, select_access
from loadbalancer.config.options.access_rules import Exemption, HiddenEndpoint, PerRoute
from loadbalancer.config.service_spec import get_spec
from loadbalancer.platform.state.desired import DesiredService


def check_side_effects(
    plan: Plan, web: WebPlan, table: ServiceTable, saved: DesiredService | None
) -> list[str]:
    """Return the notices for what a change to a web service newly does. `saved` is its present state."""
    saved = saved or DesiredService()
    return [*_check_callers(plan, web, table, saved), *_check_variables(plan, web, table, saved)]


def _check_callers(plan: Plan, web: WebPlan, table: ServiceTable, saved: DesiredService) -> Iterator[str]:
    """Yield a notice for new access controls, because the service's name leads to its load balancer."""
    if web.settings.uses_https:  # The connections of the other services are relayed, and meet no control.
        return

    present = saved.get_settings(saved.current).access
    added = {
        name: value
        for name, value in select_access(table.options).items()
        if name not in present
        and not isinstance(ACCESS_CONTROLS[name], Exemption | HiddenEndpoint | PerRoute)
    }

    # A proxy only forwards the visitors' requests, and a database sends none.
    name = web.web.service
    callers = [
        other
        for other, service in plan.model["services"].items()
        if other != name and other not in plan.proxies and not queries.is_data_store(other, service)
    ]
    if added and callers:
        yield (
            f"{name}: the other services call it through the load balancer, so requests from "
            f"{', '.join(callers)} must now pass these access controls too: "
            f"{format_keys(list_control_keys(added))}"
        )


def _check_variables(plan: Plan, web: WebPlan, table: ServiceTable, saved: DesiredService) -> Iterator[str]:
    """Yield a notice if `env-file` overrides `environment`, which Compose's own `env_file` never does."""
    sources = table.extras.get("env_sources")
    if not sources:
        return

    spec = tables.load_spec(plan, web, table)
    for process in web.processes:
        kind = web.get_process_type(process)
        declared = queries.unescape(plan.model["services"][process.service].get("environment") or {})
        running = get_spec(saved.current_version).for_process(kind)
        was_declared = running.container_template.env if running.container_template else {}
        running_env = dict(running.env)

        names = [
            name
            for name, value in spec.for_process(kind).env
            if (name in sources or f"{kind}.{name}" in sources)
            and declared.get(name) not in (None, value)
            and (running_env.get(name) != value or was_declared.get(name) != declared[name])
        ]
        if names:
            yield (
                f"{process.service}: env-file in {EXTENSION} overrides the service's own value of "
                f"{', '.join(names)}; to let `environment` win, move the file to the service's env_file"
            )
