"""Words a log record for people. No I/O.

A record becomes a headline that says what happened. Whatever else an operator needs follows on indented
lines. The events of a normal run have their own sentences, which leave out identifiers such as process IDs.
Every other record shows its message and all its fields.

The text is derived from the JSON record alone, so the two formats cannot disagree.
"""

import re
import textwrap
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from loadbalancer.api.commands import Command, Message
from loadbalancer.api.log_codes import LogCode
from loadbalancer.api.problems import OUTPUT_SEPARATOR, Remedy, split_output
from loadbalancer.util.printable import make_printable

Record = Mapping[str, Any]

MAX_NAMED_REPLICAS = 2
"""A sentence counts more replicas than these instead of naming them. Each has a line of its own anyway."""

MIN_FOLDED_COLUMNS = 30

_INDENT = " " * len("12:00:00  ")

_BOLD, _DIM, _RESET = "\x1b[1m", "\x1b[2m", "\x1b[0m"
_LEVEL_COLORS = {"warning": "\x1b[33m", "error": "\x1b[31m", "critical": "\x1b[31m"}

_COMMAND = re.compile(r"`[^`]+`|(?<=run: )[^;`]+")
"""Matches a command in a message: in backticks, or after "run: " up to the end of the clause."""

_PLACED_FIELDS = ("timestamp", "level", "event", "service", "reason", "output", "remedy", "exception")
"""The fields that have a place in the layout, so that they are not repeated as `key=value`."""

_BACKEND_NOUNS = {"process": "processes", "docker": "Docker containers", "swarm": "Swarm services"}


@dataclass(frozen=True, slots=True)
class TextStyle:
    """How records are laid out.

    Args:
        columns: The width at which sentences are folded, if somebody is watching the log. If it is None,
            nothing is folded, and each record starts with the date too.
        has_colors: Whether to use ANSI colors.
        shows_all_fields: Whether the events that have their own sentences list their fields too.
    """

    columns: int | None = None
    has_colors: bool = False
    shows_all_fields: bool = False


def format_record(record: Record, style: TextStyle) -> str:
    """Return the lines of a record, without the last line break.

    Args:
        record: The fields of the JSON log, with any traceback as text in `exception`.
    """
    code = record.get("code")
    if code == LogCode.READY:
        return _format_ready(record, style)

    time = _paint(_format_time(record["timestamp"], style), _DIM, style)
    if code == LogCode.REPLICA_OUTPUT:
        return f"{time}  {make_printable(_describe_output(record))}"

    headline, *details = _describe(record, style)
    level = record["level"]
    if "service" in record:
        headline = f"[{record['service']}] {headline}"
    if level != "info":
        headline = f"{level}: {headline}"

    first, *rest = [line for text in (headline, *details) for line in _fold(text, style)]
    # Keeping the state is no problem, and its sentence names the simplest way to discard it.
    if record.get("remedy") and (code != LogCode.DESIRED_STATE_RETAINED or style.shows_all_fields):
        rest += _fold(f"To do: {record['remedy']}", style)

    lines = [f"{time}  {_paint(first, _LEVEL_COLORS.get(level, ''), style)}"]
    lines += [_INDENT + line for line in rest]
    if record.get("exception"):
        lines += [_INDENT + make_printable(line) for line in record["exception"].splitlines()]
    return "\n".join(lines)


def _describe(record: Record, style: TextStyle) -> list[str]:
    """Return the headline of a record, followed by its details."""
    make_sentence = _SENTENCES.get(record.get("code", ""))
    # `ThrottledLog` reports the records that it has left out under their code, but without their fields.
    if "more" in record and "replica" not in record:
        make_sentence = None

    headline = make_sentence(record) if make_sentence else _capitalize(str(record["event"]))
    if "more" in record:
        headline += f" ({record['more']} more in {record['seconds']:.0f} s)"
    reason, _, output = str(record.get("reason") or "").partition(OUTPUT_SEPARATOR)
    if reason:
        headline += f": {reason}"

    details = []
    if make_sentence is None or style.shows_all_fields:
        fields = _format_fields(record)
        if fields and _fits(f"{headline} ({fields})", record, style):
            headline += f" ({fields})"
        elif fields:
            details.append(fields)

    details += [f"  {line}" for line in split_output(record.get("output") or output)]
    return [headline, *details]


def _format_fields(record: Record) -> str:
    hidden = set(_PLACED_FIELDS)
    if "more" in record:
        hidden |= {"more", "seconds"}
    if record["level"] == "info":  # The code is for looking a problem up.
        hidden |= {"code", "reason_code"}

    pairs = []
    for key, value in record.items():
        if key in hidden or value is None:
            continue
        text = ", ".join(map(str, value)) if isinstance(value, list | tuple) else str(value)
        pairs.append(f'{key}="{text}"' if " " in text or not text else f"{key}={text}")
    return " ".join(pairs)


def _format_ready(record: Record, style: TextStyle) -> str:
    """Return the lines that end the start. They have no time, so that they stand out from the events."""
    replicas, desired = record["replicas"], record["desired"]
    if not record["services"]:
        lines = [
            f"Ready at {record['url']}, without a service",
            Message("To deploy one, run `", Command("up"), "` in your project."),
        ]
    elif replicas < desired:
        lines = [f"Ready: {replicas} of {desired} replicas at {record['url']}"]
    elif replicas:
        lines = [f"Ready: {_count_replicas(replicas)} at {record['url']}"]
    else:
        lines = [f"Ready at {record['url']}, with no replica in rotation"]

    if record.get("invalid_config"):
        lines.append("The configuration is invalid, so the last valid one is in use. See the error above.")
    if record.get("failed_changes"):
        names = f" of {', '.join(record['failed_changes'])}" if record["services"] > 1 else ""
        lines.append(f"The change{names} has failed, so the last good version serves. See the error above.")
    if record.get("not_serving"):
        lines.append(f"Not serving yet: {', '.join(record['not_serving'])}")
    if record.get("in_maintenance"):
        names = ", ".join(record["in_maintenance"])
        lines.append(
            Message(
                f"In maintenance mode: {names}. Requests get 503 until you run `", Command("resume"), "`."
            )
        )
    dashboard = record.get("dashboard_remedy") or record.get("dashboard")
    lines.append(Message("Dashboard: ", dashboard or Remedy("run", Command("dashboard"))))
    return "\n".join(_paint(make_printable(line), _BOLD, style) for line in lines)


# Layout


def _format_time(timestamp: str, style: TextStyle) -> str:
    if style.columns is None:
        return timestamp
    return datetime.fromisoformat(timestamp).astimezone().strftime("%H:%M:%S")


def _fits(headline: str, record: Record, style: TextStyle) -> bool:
    prefixes = f"{_INDENT}{record['level']}: [{record.get('service', '')}] "
    return style.columns is None or len(prefixes) + len(headline) <= style.columns


def _fold(text: str, style: TextStyle) -> list[str]:
    """Split a text at spaces into lines that fit. A path, a URL or a command stays whole, even if it is too
    long, so that it can be copied.
    """
    # Replicas and clients control some values, which could otherwise forge a line or move the cursor.
    text = make_printable(text)
    if style.columns is None:
        return [text]

    # Printable text has no NUL, so that character can stand for the spaces at which no line may end.
    text = _COMMAND.sub(lambda command: command[0].replace(" ", "\0"), text)
    width = max(style.columns - len(_INDENT), MIN_FOLDED_COLUMNS)
    lines = textwrap.wrap(text, width, break_long_words=False, break_on_hyphens=False)
    return [line.replace("\0", " ") for line in lines] or [""]


def _paint(text: str, color: str, style: TextStyle) -> str:
    return f"{color}{text}{_RESET}" if style.has_colors and color else text


# Sentences. `_describe` appends the record's reason to each.


def _capitalize(text: str) -> str:
    return text[:1].upper() + text[1:]


def _count_replicas(count: int) -> str:
    return "1 replica" if count == 1 else f"{count} replicas"


def _describe_duration(record: Record) -> str:
    return f" after {record['seconds']:.1f} s" if "seconds" in record else ""


def _describe_output(record: Record) -> str:
    # A job has the same name in every service, such as `release`.
    service = f"[{record['service']}] " if "service" in record else ""
    return f"{service}{record['replica']} | {record['line']}"


def _describe_starting(record: Record) -> str:
    # The load balancer does not run an external server, so it starts nothing.
    if record.get("external"):
        return f"Waiting for {record['replica']} to pass a heartbeat"
    return f"{record['replica']} is starting{' again' if record.get('restarts') else ''}"


def _describe_not_ready(record: Record) -> str:
    # During a deployment, the replica may well be up in its other version.
    version = f" in version {record['version']}" if record.get("has_other_version") else ""
    return f"{record['replica']} is not ready yet{version}"


def _describe_up(record: Record) -> str:
    again = " again" if record.get("restarts") else ""
    if "stable_seconds" in record:
        uptime, failures = record["stable_seconds"], record["failures"]
        return f"{record['replica']} has stayed up for {uptime:.0f} s, after {failures} failures"
    return f"{record['replica']} is up{again}{_describe_duration(record)}"


def _describe_down(record: Record) -> str:
    repeats = f" ({record['in_a_row']} times in a row)" if "in_a_row" in record else ""
    has_several_versions = record["version"] > 1 or "successor_version" in record
    version = f" in version {record['version']}" if has_several_versions else ""
    state = "keeps crashing" if record.get("crash_loop") else "is down"
    wait = (
        f", and waits up to {record['wait_seconds']} s for its successor" if "wait_seconds" in record else ""
    )
    return f"{record['replica']} {state}{version}{repeats}{wait}"


def _describe_removed(record: Record) -> str:
    if record.get("external"):
        return f"{record['replica']} is no longer used"
    if record.get("keeps_running"):
        return f"{record['replica']} is left running"
    return f"{record['replica']} has stopped{_describe_duration(record)}"


def _describe_resize(verb: str, record: Record) -> str:
    hostnames = record["hostnames"]
    names = " and ".join(hostnames)
    if len(hostnames) > MAX_NAMED_REPLICAS:
        names = _count_replicas(len(hostnames))

    sentence = f"{verb} {names} in {record['seconds']:.1f} s"
    if "keys_moved" in record:
        sentence += f"; {record['keys_moved'] * 100:.0f} % of the keys moved"
    return sentence


def _describe_request(record: Record) -> str:
    credential = {"anybody": "", "guest": ", as a guest"}.get(record["by"], f", with a {record['by']}")
    return f"{record['method']} {record['path']} from {record['client'] or 'a local socket'}{credential}"


def _describe_serving(record: Record) -> str:
    url = record.get("published_url", record["url"])
    return f"Listening on {url}; the replicas are {_BACKEND_NOUNS[record['backend']]}"


def _describe_retained_state(record: Record) -> str:
    replicas = _count_replicas(record["replicas"])
    return f"The next start resumes {replicas} of version {record['version']}, unless it has --fresh"


_SENTENCES: dict[str, Callable[[Record], str]] = {
    LogCode.SERVING: _describe_serving,
    LogCode.LEADERSHIP_ACQUIRED: "Managing the fleet {fleet}".format_map,
    LogCode.REPLICA_ADOPTED: "{replica} is taken over from the last run".format_map,
    LogCode.REPLICA_STARTING: _describe_starting,
    LogCode.REPLICA_NOT_READY: _describe_not_ready,
    LogCode.REPLICA_UP: _describe_up,
    LogCode.REPLICA_REPLACED: "{replica} was replaced, and runs version {version}".format_map,
    LogCode.HEALTH_CHECK_FAILED: "{replica} missed a heartbeat".format_map,
    LogCode.REPLICA_LOAD_CHANGED: "The load of {replica} has changed".format_map,
    LogCode.REPLICA_EJECTED: "{replica} is out of rotation".format_map,
    LogCode.REPLICA_READMITTED: "{replica} is back in rotation".format_map,
    LogCode.REPLICA_HUNG: "{replica} has hung, so its temporary replacement stays".format_map,
    LogCode.REPLICA_DOWN: _describe_down,
    LogCode.REPLICA_EXIT_EXPLAINED: "Why {replica} went down".format_map,
    LogCode.REPLICA_DRAINING: "{replica} is draining".format_map,
    LogCode.REPLICA_REMOVED: _describe_removed,
    LogCode.CHANGE_REQUESTED: _describe_request,
    LogCode.REPLICAS_ADDED: lambda record: _describe_resize("Added", record),
    LogCode.REPLICAS_REMOVED: lambda record: _describe_resize("Removed", record),
    LogCode.REPLICAS_SCALED: "Scaled from {before} to {after} replicas".format_map,
    LogCode.DEPLOYMENT_REPLACING: "Rolling out version {version}".format_map,
    LogCode.DEPLOYMENT_BAKING: "Monitoring version {version}".format_map,
    LogCode.DEPLOYMENT_ROLLING_BACK: "Rolling back version {version}".format_map,
    LogCode.DEPLOYMENT_DONE: "Version {version} is deployed".format_map,
    LogCode.DEPLOYMENT_ROLLED_BACK: "Version {version} was rolled back".format_map,
    LogCode.DEPLOYMENT_FAILED: "The deployment of version {version} has failed".format_map,
    LogCode.DESIRED_STATE_RETAINED: _describe_retained_state,
}
