"""The keys of a `[cron.NAME]` table, which runs a command on a schedule."""

from collections.abc import Mapping
from typing import Annotated

from pydantic import AfterValidator, BaseModel, ConfigDict, Field

from loadbalancer.config.cron_schedule import check_schedule, check_timezone
from loadbalancer.config.option_types import StrictCommandLine
from loadbalancer.config.service_spec import CronSpec


class CronOptions(BaseModel):
    """The options of one cron job."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    schedule: Annotated[str, AfterValidator(check_schedule)]
    timezone: Annotated[str, AfterValidator(check_timezone)] = "UTC"
    command: StrictCommandLine
    timeout: float = Field(default=0.0, ge=0, allow_inf_nan=False)

    def as_spec(self, name: str) -> CronSpec:
        """Build the description of this job that a version stores."""
        return CronSpec(name=name, **dict(self))


def build_cron_specs(tables: Mapping[str, CronOptions]) -> tuple[CronSpec, ...]:
    return tuple(options.as_spec(name) for name, options in sorted(tables.items()))
