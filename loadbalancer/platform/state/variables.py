"""Says where each environment variable of a version came from. No I/O, and no values in any result."""

from collections.abc import Mapping

from loadbalancer.api.deployments import Variable
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.platform.state.config_merge import collect_masks


def list_variables(
    version: ServiceVersion, configured: ServiceSpec, files: Mapping[str, str]
) -> list[Variable]:
    """Return the variables of `version`, grouped by process type.

    Args:
        files: The env file of each configured variable that comes from one, by `NAME` or `TYPE.NAME`.
    """
    variables = []
    values, earlier = dict(configured.env), set(version.configured_env)
    for name, value in sorted(version.spec.env):
        if values.get(name) == value:
            source = files.get(name, "the configuration")
        else:
            source = "an earlier configuration" if name in earlier else "deploy"
        variables.append(Variable(name=name, source=source, process=None))
    variables += _list_template_variables(version.spec, None)

    for process in version.spec.processes:
        if process.container_template is not None:
            variables += _list_template_variables(version.spec.for_process(process.name), process.name)
        table = configured.get_process(process.name)
        own_values = dict(table.env if table else ())
        for name, value in sorted(process.env):
            source = "an earlier configuration"
            if own_values.get(name) == value:
                source = files.get(f"{process.name}.{name}", "the configuration")
            variables.append(Variable(name=name, source=source, process=process.name))

    masks = collect_masks(version.spec)
    for variable in variables:
        variable["name"] = masks.get(variable["name"], variable["name"])
    return variables


def _list_template_variables(spec: ServiceSpec, process: str | None) -> list[Variable]:
    names = spec.all_variables.keys() - dict(spec.env)
    return [Variable(name=name, source="the container template", process=process) for name in sorted(names)]
