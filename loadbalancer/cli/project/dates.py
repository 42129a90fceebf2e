"""Rejects the dates and times of a TOML file, which no option takes and JSON cannot carry to the server."""

from datetime import date, time
from pathlib import Path

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.cli.errors import CommandError


def reject_dates(value: object, file: Path, keys: tuple[str, ...] = ()) -> None:
    """Raise `CommandError` if `value`, which `file` has below `keys`, contains a date or a time."""
    if isinstance(value, date | time):
        raise CommandError(
            f"{'.'.join(keys)} in {file}: TOML reads the value as a date or a time; put it in quotes",
            code=ErrorCode.INVALID_OPTION,
        )
    if isinstance(value, dict):
        for key, item in value.items():
            reject_dates(item, file, (*keys, key))
    elif isinstance(value, list):
        for item in value:
            reject_dates(item, file, keys)
