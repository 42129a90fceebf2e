"""Messages that explain why an instance exited, shared by the process and container backends."""

import re
import signal
from collections.abc import Iterable, Iterator, Sequence
from itertools import takewhile

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.problems import join_output, split_output
from loadbalancer.config.values.command_line import format_program_hint, mask_program
from loadbalancer.config.values.validators import format_memory
from loadbalancer.errors import LoadBalancerError
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode
from loadbalancer.util.printable import make_printable

LOG_TAIL_SEARCH_LINES = 200
"""The number of trailing output lines that are searched for the cause of an exit. It is high because stack
traces can be long.
"""

MAX_QUOTED_LINES, MAX_QUOTED_CHARS = 5, 300
"""The number of last output lines that an exit reason quotes, and the maximum length of each line."""

SIGNAL_EXIT_OFFSET = 128
"""A container that is killed by a signal exits with this offset plus the signal number."""

_SIGKILL = 9
"""The client commands import this module on Windows too, which does not define the signal."""

SIGKILL_EXIT_CODE = SIGNAL_EXIT_OFFSET + _SIGKILL
"""The exit code of a container that got SIGKILL, including from the OOM killer."""

UNHEALTHY_REASON = Reason("its health check reports it as unhealthy", ReasonCode.UNHEALTHY)
"""The reason for replacing a running container whose Docker health check fails."""

UNOBSERVED_EXIT_REASON = Reason("exited while no load balancer was running", ReasonCode.EXITED_UNOBSERVED)
"""The reason for replacing an instance that was found dead at startup."""

EXPOSURE_RISK = "other machines can connect there directly, which bypasses all access controls"
EXPOSURE_HINT = "make the program listen at the address 127.0.0.1, in its command or its code"
"""The warning for a process replica that listens on a non-loopback address."""

OVERLAY_REMEDY = (
    "open 4789/udp, 7946/tcp and 7946/udp between all nodes, and IP protocol 50 for an encrypted network"
)

NOT_STARTED_REASON = Reason("the service has not started", ReasonCode.NOT_STARTED)
"""The reason that is reported while a service has not started and no error has occurred yet."""

_EXEC_FAILURE_PATTERN = re.compile(r"\[FATAL tini \(\d+\)\] exec (\S+) failed: ([^|]+)")
"""Matches the message that a container's init process prints when it cannot execute the command."""

_STACK_TRACE_PATTERN = re.compile(
    r'Traceback \(most recent|goroutine \d+ \[|\s+(?:File "|at \S|from \S+:\d|/\S+\.go:\d)'
)
"""Matches a Python, Go, Node, Java or Ruby stack trace line. Subsequent indented lines continue the trace."""

_ERROR_LINE_PATTERN = re.compile(
    r"(?:Caused by: )?[\w.]*(?:Error|Exception)(?: \[\w+\])?(?::|$)|panic: |FATAL ERROR: "
)
"""Matches the line that states the error of a stack trace."""

_LOG_RECORD_PATTERN = re.compile(r"\[?(?:\d+[-/:.\]]\d*[-/:. ]|DEBUG|INFO|WARN|ERROR|CRITICAL)")
"""Matches a line that starts with a time, an address, a process ID or a level."""

_LIBRARY_PATTERN = re.compile(
    r"/lib/python|-packages/|<frozen |node_modules/|\bnode:|/src/runtime/|/pkg/mod/"
)
"""Matches a stack frame in a runtime or in an installed package."""

_VERSION_FOLDER_PATTERN = re.compile(r"""(?:file://)?/[^"'():]*\.folders/\d{8}-\d{6}-\w+/""")
"""Matches `/STATE/shop.folders/20260102-030405-399fd7b9/`. Without it, a path is that in the project."""

_NOISE_PATTERN = re.compile(
    "|".join(
        (
            r"^\W*$",
            r' HTTP/[\d.]+"? \d{3}|\] code \d{3}, message ',  # Access logs
            r"^During handling of the above|^The above exception was|^\(Background on this error",  # Python
            r"Worker exiting|Worker \(pid:\d+\) exited|Shutting down: Master",  # gunicorn
            r"Worker failed to boot",
            r"^Node\.js v\d|^Require stack:|^- /",  # Node
            r"^ ?\d+: (?:0x)?[0-9a-fA-F]{6,} |^-+ Native stack trace|^<--- .+ --->$",  # Node's fatal errors
            r"^[\w/]+\.[\w.*()]+\([^()]*\)$|^exit status \d",  # Go
        )
    )
)


def describe_exit(code: int) -> Reason:
    """Return the exit reason for a program that exited with status `code`."""
    return Reason(
        f"exited with code {code}", ReasonCode.EXITED if code else ReasonCode.COMPLETED, exit_status=code
    )


def describe_kill(signum: int) -> Reason:
    """Return the exit reason for a program that was killed by the signal `signum`."""
    return Reason(
        f"killed by {_signal_name(signum)}",
        ReasonCode.KILLED if signum == _SIGKILL else ReasonCode.SIGNALED,
        exit_status=SIGNAL_EXIT_OFFSET + signum,
    )


def describe_health_result(status: int, output: bytes) -> str:
    """Return why a health command failed, given its exit status or negated signal, or "" if it passed."""
    if not status:
        return ""
    reason = describe_kill(-status) if status < 0 else describe_exit(status)
    log_tail = extract_log_tail(output.decode(errors="replace").splitlines())
    return Reason(reason.summary, ReasonCode.UNHEALTHY, log_tail)


def _signal_name(signum: int) -> str:
    try:
        return signal.Signals(signum).name
    except ValueError:
        return f"signal {signum}"


def describe_stop_signal(signum: int) -> Reason:
    """Return the exit reason for a program that was sent a stop signal by something other than the load
    balancer.
    """
    return Reason(f"was stopped externally with {_signal_name(signum)}", ReasonCode.STOPPED_EXTERNALLY)


def describe_container_exit(code: int, out_of_memory: bool, memory: int) -> Reason:
    """Return the exit reason for a container that exited with status `code`.

    Args:
        out_of_memory: Whether the OOM killer killed one of its processes.
        memory: The memory limit in bytes, or 0 if there is none.
    """
    if out_of_memory and code == SIGKILL_EXIT_CODE:
        limit = f" (its limit is {format_memory(memory)})" if memory else ""
        return Reason(f"ran out of memory{limit} and was killed", ReasonCode.OUT_OF_MEMORY, exit_status=code)
    if SIGNAL_EXIT_OFFSET < code <= SIGNAL_EXIT_OFFSET + 64:
        return describe_kill(code - SIGNAL_EXIT_OFFSET).wrap(suffix=f" (exit code {code})")
    return describe_exit(code)


def mask_exec_failure(line: str) -> str:
    """Return a container's output line. If the init process quotes a first word that it could not execute,
    that word is masked, because it may hold a secret.
    """
    if not line.startswith("[FATAL tini ("):
        return line
    start, verb, rest = line.partition("] exec ")
    word, failed, cause = rest.rpartition(" failed: ")
    return f"{start}{verb}{mask_program(word)}{failed}{cause}" if failed else line


def append_log_tail(description: str, log_tail: str, option: str = "--command") -> Reason:
    """Combine an exit description with the instance's last output.

    Args:
        description: The result of a `describe_*` function.
        log_tail: The result of `extract_log_tail`. May be empty.
        option: The option that sets the command, named if the command cannot be executed.
    """
    if failed := _EXEC_FAILURE_PATTERN.search(log_tail):
        cause = failed[2].strip().lower()
        summary = f"{description}: the program '{failed[1]}' cannot run ({cause}): see {option}"
        reason = Reason(summary, ErrorCode.COMMAND_NOT_EXECUTABLE)

        # As a remedy, a known mistake takes the place of the advice to install the program.
        mistake = format_program_hint(failed[1]).removeprefix("; ")
        return reason.advise(mistake) if mistake else reason

    reason = Reason.from_source(description)
    return Reason(reason.summary, reason.code, log_tail or reason.output, reason.detail, reason.exit_status)


def strip_log_tail(source: str | LoadBalancerError) -> Reason:
    """Return the reason without the replica's output, which may contain secrets."""
    reason = Reason.from_source(source)
    return Reason(reason.summary, reason.code, detail=reason.detail)


def extract_log_tail(output: Iterable[str]) -> str:
    """Return the lines of an instance's last output that explain a failure, encoded by `join_output`.

    They are the last `MAX_QUOTED_LINES` lines, without stack frames, access logs and server boilerplate. If
    some of them belong to an error, the result starts at the last error, and has the frame that locates it.
    """
    lines = [_shorten(line.rstrip()) for part in output for line in part.rstrip().split("\n")]
    significant = list(_find_significant_lines(lines))
    last = significant[-MAX_QUOTED_LINES:]

    error = next((index for index in reversed(significant) if _states_error(lines, index)), None)
    if error is None or not (error in last or _may_extend_to(lines, error, last[0])):
        return join_output(lines[index].strip() for index in last)

    later = [lines[index].strip() for index in significant if index > error]
    details = [line for line in later if line not in lines[error] and "INFO" not in line]
    if len(details) > 2 * MAX_QUOTED_LINES:
        details[MAX_QUOTED_LINES - 1 : -MAX_QUOTED_LINES] = ["…"]

    located = [_VERSION_FOLDER_PATTERN.sub("", line) for line in _locate_error(lines, error)]
    return join_output([*located, *details])


def _may_extend_to(lines: Sequence[str], error: int, end: int) -> bool:
    """Return whether the line `error` starts an exception whose message may continue up to the line `end`."""
    has_trace = _list_python_frames(lines, error) or any(map(_STACK_TRACE_PATTERN.match, lines[end:]))

    # A server logs its own shutdown as noise. Any other record shows that the program has continued.
    between = [line for line in lines[error + 1 : end + 1] if not _NOISE_PATTERN.search(line)]
    return bool(has_trace) and not any(map(_LOG_RECORD_PATTERN.match, between))


def starts_with_error(log_tail: str) -> bool:
    """Return whether a result of `extract_log_tail` starts with the end of a stack trace."""
    lines = split_output(log_tail)
    return any(_states_error(lines, index) for index in range(len(lines)))


def _shorten(line: str) -> str:
    return make_printable(line[:MAX_QUOTED_CHARS]) + ("…" if len(line) > MAX_QUOTED_CHARS else "")


def _find_significant_lines(lines: Sequence[str]) -> Iterator[int]:
    """Yield the index of each line that is no stack frame and does not match `_NOISE_PATTERN`."""
    in_trace = False
    for index, line in enumerate(lines):
        in_trace = bool(_STACK_TRACE_PATTERN.match(line)) or (in_trace and line.startswith(" "))
        if not in_trace and not _NOISE_PATTERN.search(line):
            yield index


def _states_error(lines: Sequence[str], index: int) -> bool:
    # A Python exception may have any name, such as `ImproperlyConfigured`.
    return bool(_ERROR_LINE_PATTERN.match(lines[index].strip()) or _list_python_frames(lines, index))


def _list_python_frames(lines: Sequence[str], end: int) -> list[list[str]]:
    """Return the frames directly above the line `end`, each with the code that it quotes."""
    indented = list(takewhile(lambda line: line.startswith(" "), reversed(lines[:end])))
    frames: list[list[str]] = []
    for line in reversed(indented):
        if line.lstrip().startswith('File "'):
            frames.append([line])
        elif frames:
            frames[-1].append(line)
    return frames


def _locate_error(lines: Sequence[str], index: int) -> Sequence[str]:
    """Return the line of an error together with the innermost frame of the application's own code."""
    error = lines[index].strip()
    if frames := _list_python_frames(lines, index):
        own = [frame for frame in frames if not _LIBRARY_PATTERN.search(frame[0])]
        return [*(own or frames)[-1][:3], error]

    # Above an uncaught error, Node prints FILE:LINE, the code, a caret and often a blank line.
    above = [line for line in lines[max(index - 4, 0) : index] if line][-3:]
    if above and re.fullmatch(r"(file://)?/.+:\d+", above[0]) and not _LIBRARY_PATTERN.search(above[0]):
        return [*above, error]

    # Node, Go and Java list their frames below the error, from the innermost one on.
    for line in lines[index + 1 :]:
        if line.startswith(" ") and _STACK_TRACE_PATTERN.match(line) and not _LIBRARY_PATTERN.search(line):
            return [error, line]
    return [error]
