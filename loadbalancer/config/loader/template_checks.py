"""Checks the options of a service whose containers are cloned from a template."""

from pydantic import BaseModel

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.loader.named_tables import TableLocation
from loadbalancer.config.loader.option_origins import DescribeOrigin, SettingsError
from loadbalancer.config.settings import BACKEND_OPTIONS, Settings
from loadbalancer.config.values.traits import NEEDS_CONTAINERS

_DECIDED_BY_TEMPLATE = frozenset(
    {name for name, needed in BACKEND_OPTIONS.items() if needed is NEEDS_CONTAINERS}
    | {"image", "stop_signal", "procfile"}
)
"""The options that describe a container, and would have no effect beside a template."""


def check_template_options(settings: Settings, origin: DescribeOrigin) -> None:
    """Raise `SettingsError` if an option conflicts with `container-template`."""
    has_template = settings.container_template is not None
    if has_template:
        _reject_container_options(settings, origin)
    for name, process in settings.process.items():
        location = TableLocation("process", name, origin("process"))
        if has_template:
            _reject_container_options(process, location.describe)
        elif process.container_template is not None:
            raise SettingsError(
                f"{location.describe('container_template')}: requires a container-template for the service",
                code=ErrorCode.MISSING_OPTION,
            )


def _reject_container_options(options: BaseModel, origin: DescribeOrigin) -> None:
    conflicting = options.model_dump(include={*_DECIDED_BY_TEMPLATE}, exclude_defaults=True)
    if conflicting:
        name = next(iter(conflicting))
        raise SettingsError(
            f"{origin(name)}: does not apply to a service with a container template; "
            "set it in the Compose file",
            code=ErrorCode.CONFLICTING_OPTIONS,
        )
