"""The options of a `[process.NAME]` table, which describes one process type of a service."""

from collections.abc import Mapping
from typing import Annotated, Any

from pydantic import AfterValidator, BaseModel, ConfigDict, Field

from loadbalancer.config import validators
from loadbalancer.config.container_template import TemplateOption
from loadbalancer.config.option_traits import (
    NEEDS_CONTAINERS,
    NEEDS_SWARM,
    NeedsOption,
)
from loadbalancer.config.option_types import Entrypoint, Seconds, SecondsOrZero, StopSignal, StrictCommandLine
from loadbalancer.config.replica_options import EnvFiles, EnvVariables, Placements
from loadbalancer.config.service_spec import ProcessSpec, UpdateOrder


class ProcessOptions(BaseModel):
    """The options of one process type. An option that is None is inherited from the service."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    command: StrictCommandLine | None = None
    replicas: int = Field(1, ge=0)
    env: EnvVariables = ()
    env_file: EnvFiles = ()
    memory: Annotated[Annotated[str, AfterValidator(validators.check_memory)] | None, NEEDS_CONTAINERS] = None
    cpus: Annotated[float | None, NEEDS_CONTAINERS] = Field(None, ge=0, le=1_000_000, allow_inf_nan=False)
    pids_limit: Annotated[int | None, NEEDS_CONTAINERS] = Field(None, ge=0, lt=validators.INT64_LIMIT)
    start_timeout: Seconds | None = None
    stop_timeout: SecondsOrZero | None = None
    health_command: StrictCommandLine | None = None
    health_interval: Annotated[Seconds, NeedsOption("health_command")] = 10.0
    health_timeout: Annotated[Seconds, NeedsOption("health_command")] = 10.0
    update_order: UpdateOrder | None = None
    stop_signal: StopSignal | None = None
    entrypoint: Annotated[Entrypoint | None, NEEDS_CONTAINERS] = None
    init: Annotated[bool | None, NEEDS_CONTAINERS] = None
    placement: Annotated[Placements | None, NEEDS_SWARM] = None
    container_template: TemplateOption = None

    def as_spec(self, name: str) -> ProcessSpec:
        """Build the `ProcessSpec` of the process type called `name`."""
        fields: dict[str, Any] = self.model_dump(exclude={"env_file"}, exclude_none=True)
        fields["env"] = validators.resolve_environment(self.env, {})
        if self.memory is not None:
            fields["memory"] = validators.parse_memory(self.memory)
        return ProcessSpec(name=name, **fields)


def build_process_specs(tables: Mapping[str, ProcessOptions]) -> tuple[ProcessSpec, ...]:
    return tuple(options.as_spec(name) for name, options in tables.items())
