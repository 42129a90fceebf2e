"""Validates the `[cron.NAME]` tables of a service."""

import re
from typing import Any

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.loader.named_tables import DescribeError, iter_tables, validate_table
from loadbalancer.config.loader.option_origins import SettingsError
from loadbalancer.config.options.cron import CronOptions
from loadbalancer.config.settings import Settings, resolve_field

MAX_CRON_JOBS = 64
"""How many cron jobs a service may have."""

_NAME_PATTERN = re.compile(r"[a-z0-9][a-z0-9_-]{0,39}")


def parse_cron_tables(tables: Any, origin: str, describe_error: DescribeError) -> dict[str, CronOptions]:
    """Return the options of each cron job, by name.

    Args:
        tables: The value of the key `cron`.
        origin: Where that key was set, such as "cron in [service.shop] of lb.toml".
        describe_error: Formats a validation error.

    Raises:
        SettingsError: A name or an option is invalid.
    """
    jobs = {}
    for location, table in iter_tables(tables, origin, kind="cron", example="nightly", limit=MAX_CRON_JOBS):
        if not _NAME_PATTERN.fullmatch(location.name):
            raise SettingsError(
                f"{location.describe()}: a name must be at most 40 lowercase letters, digits, hyphens and "
                "underscores"
            )

        # TOML gives a line at the end of a file to the last table, even if it was meant for the service.
        for field in map(resolve_field, table):
            if field in Settings.model_fields and field not in CronOptions.model_fields:
                raise SettingsError(
                    f"{location.describe(field)}: cannot be set for one cron job; move it to the service",
                    code=ErrorCode.MISPLACED_OPTION,
                )

        jobs[location.name] = validate_table(CronOptions, table, location, describe_error)
    return jobs
