"""The options that control how a new version is rolled out. `ServiceOptions` inherits them."""

from typing import Annotated

from pydantic import BaseModel, Field

from loadbalancer.config.defaults import DEFAULT_BATCH_SIZE, DEFAULT_CANARY_PERCENT
from loadbalancer.config.option_traits import FileOnly
from loadbalancer.config.option_types import SecondsOrZero


class RolloutOptions(BaseModel):
    """These options are not part of a version, so a change to them deploys nothing."""

    canary: Annotated[int, FileOnly()] = Field(
        DEFAULT_CANARY_PERCENT,
        ge=1,
        le=100,
        description="percentage of the replicas that get a new version first; at least one replica",
    )
    bake: Annotated[SecondsOrZero | None, FileOnly()] = Field(
        None,
        description="seconds that the canaries serve before the other replicas follow; "
        "default: 10, or 1 without requests and workers",
    )
    batch: Annotated[int, FileOnly()] = Field(
        DEFAULT_BATCH_SIZE, ge=1, le=1000, description="number of replicas that are replaced at a time"
    )
