"""Refuses an `up` whose user seems to expect a protection from a variable that only `serve` reads."""

import os
from collections.abc import Iterable, Mapping
from typing import Any

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.cli.errors import CommandError
from loadbalancer.config.options.middleware import to_key
from loadbalancer.config.raw_options import PROTECTING_OPTIONS, has_protection
from loadbalancer.config.settings import to_env_name


def refuse_unread_protection(tables: Iterable[Mapping[str, Any]], place: str) -> None:
    """Raise `CommandError` if such a variable is set, and none of the services in `place` is protected."""
    if any(map(has_protection, tables)):
        return

    for name in PROTECTING_OPTIONS:
        if os.environ.get(variable := to_env_name(name)):
            raise CommandError(
                f"{variable}: only `serve` reads this variable, so the site would be open; set "
                f"{to_key(name)} in {place}, or unset the variable",
                code=ErrorCode.INVALID_OPTION,
            )
