"""The values of `--ulimit`, which have the syntax of `docker run --ulimit`."""

import re
from typing import Annotated

from pydantic import AfterValidator, BeforeValidator

from loadbalancer.config.values.lists import split_lines

RESOURCES = (
    *("core", "cpu", "data", "fsize", "locks", "memlock", "msgqueue", "nice"),
    *("nofile", "nproc", "rss", "rtprio", "rttime", "sigpending", "stack"),
)

UNLIMITED = -1

_ULIMIT_PATTERN = re.compile(r"(\w+)=(-1|[0-9]{1,18})(?::(-1|[0-9]{1,18}))?")


def parse_ulimit(text: str) -> tuple[str, int, int]:
    """Return the resource, the soft limit and the hard limit, or raise `ValueError`."""
    match = _ULIMIT_PATTERN.fullmatch(text)
    if match is None:
        raise ValueError("must be NAME=LIMIT or NAME=SOFT:HARD, such as nofile=65536")
    if match[1] not in RESOURCES:
        raise ValueError(f"must name one of {', '.join(RESOURCES)}")
    soft = int(match[2])
    hard = int(match[3] or soft)
    if hard != UNLIMITED and (soft == UNLIMITED or soft > hard):
        raise ValueError("must not have a soft limit above its hard limit")
    return match[1], soft, hard


def _check_ulimit(text: str) -> str:
    parse_ulimit(text)
    return text


Ulimits = Annotated[tuple[Annotated[str, AfterValidator(_check_ulimit)], ...], BeforeValidator(split_lines)]
