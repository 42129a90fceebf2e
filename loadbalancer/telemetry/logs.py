"""Structured logging to standard error: text for people, or JSON lines for programs."""

import logging
import os
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from json.encoder import encode_basestring_ascii
from typing import Literal, TextIO, cast

import structlog
from structlog.typing import EventDict

from loadbalancer.telemetry.log_stream import get_stderr_stream
from loadbalancer.telemetry.repeated_warnings import RepeatedWarningFilter
from loadbalancer.telemetry.text_log import TextStyle, format_record
from loadbalancer.util.printable import make_printable

TRACEBACK_TRANSFORMER = structlog.tracebacks.ExceptionDictTransformer(show_locals=False)
"""Renders tracebacks without local variables, which may contain a private key, a header or a token."""

TEXT_FOR_SAMPLES_VARIABLE = "LOADBALANCER_TEXT_FOR_SAMPLES"
"""The environment variable that `docker-compose.yml` and `make run` set to 1. A container or an editor's
task has no terminal, although somebody who tries the samples is watching its log.
"""

COMPOSE_COLUMNS = 100 - len("postgresql-1  | ")
"""What remains of a terminal of 100 columns beside the longest prefix that Compose adds for the samples."""

_LINE_PLACEHOLDER = "<the line>"


@dataclass(frozen=True, slots=True)
class _LineBatch:
    """A value of the field `line` that stands for one record for each of `lines`."""

    lines: Sequence[str]


class _Renderer:
    """The last processor of every record. Loggers cache their processors, so a change of the format has to
    happen inside this one.
    """

    def __init__(self) -> None:
        self.text_style: TextStyle | None = None
        """The style of the text, or None for JSON."""
        self.is_text_for_samples = False
        self._expand_exception = structlog.processors.ExceptionRenderer(TRACEBACK_TRANSFORMER)
        self._render_json = structlog.processors.JSONRenderer()

    def __call__(self, logger: object, method: str, record: EventDict) -> str | bytes:
        batch = record.get("line")
        if not isinstance(batch, _LineBatch):
            return self._render(logger, method, record)

        # The records differ only in their line, so everything around it is rendered once.
        template = str(self._render(logger, method, {**record, "line": _LINE_PLACEHOLDER}))
        escape = encode_basestring_ascii if self.text_style is None else make_printable
        start, _, end = template.partition(escape(_LINE_PLACEHOLDER))
        return start + f"{end}\n{start}".join(map(escape, batch.lines)) + end

    def _render(self, logger: object, method: str, record: EventDict) -> str | bytes:
        style = self.text_style
        if style is None:
            return self._render_json(logger, method, self._expand_exception(logger, method, record))

        if get_stderr_stream().is_terminal:
            with suppress(OSError):  # The terminal may have been closed.
                style = replace(style, columns=os.get_terminal_size(sys.stderr.fileno()).columns or 80)
        return format_record(structlog.processors.format_exc_info(logger, method, record), style)


_renderer = _Renderer()


def configure(log_format: Literal["auto", "text", "json"], level: str, *, runs_samples: bool = False) -> None:
    """Configure logging for this process.

    Args:
        log_format: `text`, `json`, or `auto` for text on a terminal and JSON otherwise.
        level: The lowest level to log.
        runs_samples: Whether only samples are configured. With `TEXT_FOR_SAMPLES_VARIABLE`, `auto` then
            means text until `switch_sample_log_to_json` is called.
    """
    stream = get_stderr_stream()
    style = TextStyle(shows_all_fields=level == "debug")
    _renderer.text_style = None
    _renderer.is_text_for_samples = False

    if log_format != "json" and stream.is_terminal:
        has_colors = not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"
        _renderer.text_style = replace(style, has_colors=has_colors)
    elif log_format == "text":
        _renderer.text_style = style
    elif log_format == "auto" and runs_samples and os.environ.get(TEXT_FOR_SAMPLES_VARIABLE) == "1":
        _renderer.text_style = replace(style, columns=COMPOSE_COLUMNS)
        _renderer.is_text_for_samples = True

    file = cast(TextIO, stream)  # Only `write` and `flush` are used.
    level_number = logging.getLevelNamesMapping()[level.upper()]
    shared: list[structlog.typing.Processor] = [
        structlog.processors.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
    ]
    merge_context = structlog.contextvars.merge_contextvars
    structlog.configure(
        processors=[merge_context, RepeatedWarningFilter(), *shared, _renderer],
        wrapper_class=structlog.make_filtering_bound_logger(level_number),
        logger_factory=structlog.WriteLoggerFactory(file=file),
        cache_logger_on_first_use=True,
    )

    # Give the same format to records that libraries log through the standard `logging` module.
    handler = logging.StreamHandler(file)
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            foreign_pre_chain=[merge_context, *shared],
            processors=[structlog.stdlib.ProcessorFormatter.remove_processors_meta, _renderer],
        )
    )
    logging.basicConfig(handlers=[handler], level=max(level_number, logging.WARNING), force=True)


def log_lines(log_method: Callable[..., object], event: str, lines: Sequence[str], **fields: object) -> None:
    """Log a record with the field `line` for each line of a program's output, at about the cost of one."""
    if len(lines) > 1 and _renderer in structlog.get_config()["processors"]:
        log_method(event, **fields, line=_LineBatch(lines))
        return

    # A program that embeds the load balancer may have its own renderer, which knows no batches.
    for line in lines:
        log_method(event, **fields, line=line)


def is_text_for_samples() -> bool:
    """Return whether the log is text only because of the samples.

    Without a terminal, the log is text only while `make run` or the project's own Compose file runs nothing
    but samples, because a log collector may read that of any other application.
    """
    return _renderer.is_text_for_samples


def switch_sample_log_to_json() -> None:
    """Switch to JSON if the log is text only because of the samples.

    An application can be deployed to a load balancer that was started for the samples. Its operator may
    collect the log, and needs the format that any other container has.
    """
    if _renderer.is_text_for_samples:
        _renderer.text_style = None
        _renderer.is_text_for_samples = False
