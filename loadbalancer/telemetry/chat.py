"""Turns events into messages for the incoming webhooks of Slack and Discord. No I/O.

People read a channel, so it gets one line for each problem or outcome, and none for the steps in between. A
line may quote a replica's output, which visitors can influence. It is therefore sent as plain text.

Readers take a service's last line for its state. While the flood limit withholds bad news, it therefore
withholds good news too, and one line gives the state when it ends.
"""

import html
import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from enum import Enum, auto
from typing import Any

from loadbalancer.api.problems import OUTPUT_SEPARATOR, split_output
from loadbalancer.telemetry.flood_limit import LIMIT_SECONDS, FloodLimit
from loadbalancer.util.printable import make_printable

MAX_LINES = 4
_MAX_LINE_BYTES = 450
"""With `MAX_LINES` and a note about dropped events, this keeps a message below Discord's 2,000 characters."""

_MAX_NAMED_REPLICAS = 2
_LIMIT_DURATION = f"{LIMIT_SECONDS // 60} minutes"

_SUPPRESS_EMBEDS = 1 << 2
"""Discord's flag for a message without previews of its links."""

_SLACK_PATH = re.compile(r"/services/T[A-Z0-9]+/B[A-Z0-9]+/\w+/?")
_DISCORD_PATH = re.compile(r"/api(/v\d+)?/webhooks/\d{17,20}/[\w-]+/?")

_REPLICA_PROBLEMS = {"down": "is down", "hung": "has hung", "ejected": "is out of rotation"}
_RECOVERIES = {"down": "is up again", "hung": "is up again", "ejected": "is back in rotation"}
_RECOVERY_EVENTS = ("up", "replaced", "readmitted")

_DEPLOYMENT_OUTCOMES = {"done": "is done", "rolled-back": "was rolled back", "failed": "has failed"}


_Subject = tuple[str, str, str | None]
"""A service, a kind of event, and the name of a cron job or a certificate."""


class Chat(Enum):
    """A chat service that accepts only its own message format."""

    SLACK = auto()
    DISCORD = auto()


def detect_chat(path: str) -> Chat | None:
    """Return the chat whose webhook URLs have such a path, or None.

    The host would not tell: each chat has several, and Slack's also serves workflows, which take any JSON.
    """
    if _SLACK_PATH.fullmatch(path):
        return Chat.SLACK
    return Chat.DISCORD if _DISCORD_PATH.fullmatch(path) else None


def build_message(chat: Chat, lines: Sequence[str], dropped: int = 0) -> dict[str, Any]:
    """Return the body of a message with at most `MAX_LINES` lines, which has no markup and mentions nobody.

    Args:
        dropped: The number of earlier events that could not be delivered.
    """
    lines = [make_printable(" ".join(line.split())) for line in lines]
    if dropped:
        lines.append(f"Earlier events that could not be delivered: {dropped}")

    # Slack's mentions and named links are in angle brackets. Without `parse`, it also links bare URLs.
    if chat is Chat.SLACK:
        text = "\n".join(_shorten(html.escape(line, quote=False)) for line in lines)
        return {"text": text, "mrkdwn": False, "parse": "none", "unfurl_links": False, "unfurl_media": False}

    # Discord cannot turn Markdown off, but applies none inside a code span.
    lines = [_shorten(line.replace("`", "'")) for line in lines]
    content = "\n".join(f"`{line}`" for line in lines)
    return {"content": content, "allowed_mentions": {"parse": []}, "flags": _SUPPRESS_EMBEDS}


def _shorten(line: str) -> str:
    """Cut out the middle of a long line, because the error of a traceback is at its end."""
    data = line.encode()
    if len(data) <= _MAX_LINE_BYTES:
        return line

    half = _MAX_LINE_BYTES // 2
    start = re.sub(r"&\w*$", "", data[:half].decode(errors="ignore"))  # An escape must not be cut in two.
    return f"{start} … {data[-half:].decode(errors='ignore')}"


class EventSummarizer:
    """Selects the events that a channel gets, and puts each into one line. Times are in seconds."""

    def __init__(self) -> None:
        self._services: defaultdict[str, _ReplicaNews] = defaultdict(_ReplicaNews)
        self._limits: defaultdict[_Subject, FloodLimit] = defaultdict(FloodLimit)
        """The limits of the subjects other than the replicas' health."""
        self._withheld: dict[_Subject, str] = {}
        """The latest line that each of those limits has withheld."""

    @property
    def next_due_at(self) -> float | None:
        """The time at which `end_limits` has to be called next, or None."""
        limits = [*self._limits.values(), *(news.limit for news in self._services.values())]
        return min((limit.ends_at for limit in limits if limit.ends_at is not None), default=None)

    def summarize(self, event: Mapping[str, Any], now: float) -> str:
        """Return the line for an event, or "" if it is not to be posted."""
        service = event.get("service") or ""
        news = self._services[service]
        replica_line = news.summarize(event, now) if "replica" in event else ""

        line = self._limit_repeats(event, _describe(event), now)
        if event["event"] == "certificate":  # It belongs to no service, although it is published in one.
            return line
        return _name_service(service, replica_line or news.qualify(line))

    def end_limits(self, now: float) -> list[str]:
        """End the flood limits whose time is over, and return a line with the state of each subject."""
        lines = []
        for subject, limit in self._limits.items():
            if limit.lift_if_due(now) and (line := self._withheld.pop(subject, "")):
                service, kind, _ = subject
                if kind != "certificate":
                    line = _name_service(service, self._services[service].qualify(line))
                lines.append(line)

        for service, news in self._services.items():
            if news.limit.lift_if_due(now):
                lines.append(_name_service(service, news.describe_state()))
        return lines

    def _limit_repeats(self, event: Mapping[str, Any], line: str, now: float) -> str:
        if not line or event["event"] == "deployment":
            return line

        subject = (event.get("service") or "", event["event"], event.get("name"))
        limit = self._limits[subject]
        if limit.is_reached:
            self._withheld[subject] = line
            return ""

        limit.admit(event.get("status"), now)
        if limit.is_reached:
            return f"{line} (of further events like this, only the last is posted, in {_LIMIT_DURATION})"
        return line


class _ReplicaNews:
    """Follows the health of one service's replicas, including the events that are not posted."""

    def __init__(self) -> None:
        self.limit = FloodLimit()
        self._replicas: set[str] = set()
        self._problems: dict[str, Mapping[str, Any]] = {}
        """The event that has started the present problem of each replica that has one."""
        self._unexplained: set[str] = set()
        """The replicas whose latest exit was posted, so that their last output may follow."""
        self._withheld_count = 0

    def summarize(self, event: Mapping[str, Any], now: float) -> str:
        """Note an event of a replica, and return its line, or "" if it gets none."""
        kind, name = event["event"], event["replica"]
        self._replicas.add(name)

        if kind in _REPLICA_PROBLEMS:
            return self._summarize_problem(event, now)
        if kind == "explained":
            return self._summarize_explanation(event)

        if kind == "gone":
            self._replicas.remove(name)
            self._unexplained.discard(name)
        elif kind not in _RECOVERY_EVENTS:
            return ""

        problem = self._problems.pop(name, None)
        if problem is None or self.limit.is_reached:
            return ""
        outcome = "is no longer in use" if kind == "gone" else _RECOVERIES[problem["event"]]
        return self.qualify(f"{name} {outcome}")

    def qualify(self, line: str) -> str:
        """Add to a line what keeps it from reading as if all were well."""
        if line and self.limit.is_reached:
            return f"{line} (the service still counts as unstable)"
        if line and self._problems:
            return f"{line} (but {self._list_problems()})"
        return line

    def describe_state(self) -> str:
        """Return the line that ends a flood limit."""
        count, self._withheld_count = self._withheld_count, 0
        failures = {0: "no further failure", 1: "1 further failure"}.get(count, f"{count} further failures")

        if self._problems:
            latest = next(reversed(self._problems.values()))
            state = _add_reason(self._list_problems(), latest.get("reason"))
        else:
            state = "no replica is down" if self._replicas else "no replica runs"
        return f"After {failures}, {state}"

    def _summarize_problem(self, event: Mapping[str, Any], now: float) -> str:
        kind, name = event["event"], event["replica"]
        self._unexplained.discard(name)

        # A hung instance has a temporary replacement. If that serves, no `up` will follow.
        is_over = kind == "hung" and event.get("state") == "up"
        if not is_over:
            self._problems.pop(name, None)  # The latest problem comes last.
            self._problems[name] = event

        was_reached = self.limit.is_reached
        if not self.limit.admit(kind, now):
            self._withheld_count += 1
            return ""

        self._unexplained.add(name)
        problem = "had hung, and was replaced" if is_over else _REPLICA_PROBLEMS[kind]
        line = _add_reason(f"{name} {problem}", event.get("reason"))

        if self.limit.is_reached and not was_reached:
            return f"{line} (the service is unstable, so its state follows in {_LIMIT_DURATION})"
        return self.qualify(line) if is_over or was_reached else line

    def _summarize_explanation(self, event: Mapping[str, Any]) -> str:
        name, reason = event["replica"], event.get("reason")
        problem = self._problems.get(name)
        if problem is not None:
            self._problems[name] = {**problem, "reason": reason}

        if name not in self._unexplained:
            return ""
        self._unexplained.remove(name)

        # The output can arrive after the successor is up.
        if self.limit.is_reached:
            return self.qualify(_add_reason(f"{name} went down", reason))
        if problem is None:
            return self.qualify(_add_reason(f"{name} is up again, and this is why it failed", reason))
        return _add_reason(f"{name} went down", reason)

    def _list_problems(self) -> str:
        problems = [f"{name} {_REPLICA_PROBLEMS[event['event']]}" for name, event in self._problems.items()]
        if len(problems) > _MAX_NAMED_REPLICAS:
            return f"{len(problems)} of {len(self._replicas)} replicas are down or out of rotation"
        return " and ".join(problems)


def _describe(event: Mapping[str, Any]) -> str:
    """Return the line for an event that says nothing about a replica's health, or "" if it gets none."""
    kind, reason = event["event"], event.get("reason")

    # With `stop-first`, the event is `draining`, and its reason is already worded as a restart.
    if event.get("reason_code") == "max_memory_restart":
        verb = {"replaced": " was restarted because", "killed": " was killed in a memory restart:"}.get(
            kind, ""
        )
        return f"{event['replica']}{verb} {reason}"

    if kind == "deployment" and (outcome := _DEPLOYMENT_OUTCOMES.get(event["state"])):
        return _add_reason(f"The deployment of version {event['to']['version']} {outcome}", reason)
    if kind == "cron":
        return _add_reason(f"The cron job {event['name']} has the status {event['status']}", reason)
    if kind == "certificate" and event["state"] != "ordering":
        return _add_reason(f"The certificate {event['name']} is {event['state']}", event.get("trouble"))
    return ""


def _name_service(service: str, line: str) -> str:
    return f"{service}: {line}" if service and line else line


def _add_reason(sentence: str, reason: str | None) -> str:
    if not reason:
        return sentence

    # A reason has the program's lines in an encoded form, in which its own bars are escaped.
    summary, separator, output = reason.partition(OUTPUT_SEPARATOR)
    return f"{sentence}: {summary}{separator}{' | '.join(split_output(output))}"
