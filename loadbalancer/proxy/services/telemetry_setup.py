"""Sets up the access log and trace export, in the main process and in each proxy process."""

import os
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.options.global_options import GlobalOptions
from loadbalancer.proxy.services.request_recorder import RequestRecorder
from loadbalancer.telemetry.access_log import AccessLog
from loadbalancer.telemetry.access_log_file import STANDARD_OUTPUT, AccessLogFile
from loadbalancer.util.clock_and_random import new_rng, precise_time, wall_time
from loadbalancer.util.tasks import SupervisedTask

TRACE_FLUSH_SECONDS = 2.0
"""Timeout for exporting the remaining spans at shutdown."""


class LogFileError(Exception):
    """The access log file cannot be opened. The message is shown to the user."""

    code = ErrorCode.STORAGE_ERROR


@asynccontextmanager
async def open_request_recorder(settings: GlobalOptions) -> AsyncIterator[RequestRecorder | None]:
    """Run the access log and the span exporter for the duration of the context, and flush on exit.

    Yields:
        The recorder, or None if both are disabled.

    Raises:
        LogFileError: The access log file cannot be opened.
    """
    async with AsyncExitStack() as stack:
        log = spans = None
        if settings.access_log or settings.access_log_file:
            path = settings.access_log_file or STANDARD_OUTPUT
            try:
                file = AccessLogFile(path)
            except OSError as error:
                raise LogFileError(f"cannot write the access log to {path}: {error.strerror}") from None
            stack.push_async_callback(file.close)
            is_terminal = path == STANDARD_OUTPUT and os.isatty(1)
            combined = settings.access_log_format == "combined" or (
                settings.access_log_format == "auto" and is_terminal
            )
            log = AccessLog(file, combined=combined, wall_clock=wall_time)
            stack.callback(log.format_pending)  # This runs before the file closes, so no line is lost.
            _start_task(SupervisedTask(partial(file.run, log.format_pending), "access log"), stack)
        if settings.otlp:
            # Imported lazily, so that Protobuf is loaded only if tracing is enabled.
            from loadbalancer.net.egress import find_proxy
            from loadbalancer.telemetry.span_exporter import SpanExporter

            proxy = find_proxy(settings.otlp)
            spans = SpanExporter(settings.otlp, wall_time, precise_time, new_rng(), proxy=proxy)
            _start_task(SupervisedTask(spans.run, "traces"), stack)
            stack.push_async_callback(spans.flush, TRACE_FLUSH_SECONDS)
        yield RequestRecorder(log, spans) if log is not None or spans is not None else None


def _start_task(task: SupervisedTask, stack: AsyncExitStack) -> None:
    """Start a background task, and register a callback on `stack` that stops it."""
    task.start()
    stack.push_async_callback(task.stop)
