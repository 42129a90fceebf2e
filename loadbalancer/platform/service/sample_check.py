"""Tells whether a load balancer has run nothing but the samples, which opens it to guests."""

import asyncio
import os
import subprocess
from collections.abc import Collection
from functools import lru_cache

from loadbalancer.backends.process.command import is_sample_module
from loadbalancer.config.services import runs_only_sample_code
from loadbalancer.platform.service.core import Service


async def has_run_only_samples(services: Collection[Service]) -> bool:
    """Return whether there is a service, and every version that one has ever had is a sample.

    The options alone do not tell, because `deploy` leaves them as they are. Earlier versions count, because
    their output is still in the logs, the events and the records of deployments.
    """
    if not _has_only_sample_specs(services):
        return False

    specs = [version.spec for service in services for version in service.desired.versions]
    environments = {spec.env for spec in specs if spec.command and not spec.image}
    for env in environments:
        try:
            if not await asyncio.to_thread(_finds_sample_module, env):
                return False
        except subprocess.TimeoutExpired:
            return False  # It may be the user's package. The next call asks again.

    # A deployment may have begun while an interpreter was asked.
    return not environments or _has_only_sample_specs(services)


def _has_only_sample_specs(services: Collection[Service]) -> bool:
    return bool(services) and all(
        desired.versions
        and not desired.has_run_application
        and all(runs_only_sample_code(version.spec) for version in desired.versions)
        for desired in (service.desired for service in services)
    )


@lru_cache(maxsize=16)
def _finds_sample_module(env: tuple[tuple[str, str], ...]) -> bool:
    """Return whether `python -m server` runs the samples. Finding that out starts an interpreter."""
    return is_sample_module({**os.environ, **dict(env)})
