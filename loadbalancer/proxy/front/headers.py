"""Sets and removes headers (`--request-header`, `--answer-header`).

All headers with a name that an option has are removed, and then its values are added, one line each.
"""

from collections.abc import Iterable

from loadbalancer.proxy.answer_head import Answered, AnswerHead
from loadbalancer.proxy.front.rule import AnswerRule, Names, Passage, RequestRule
from loadbalancer.proxy.head import Header, lines
from loadbalancer.service.front import parse_header


def _read(texts: Iterable[str]) -> tuple[Names, list[Header]]:
    """Return the names that are removed, and the headers that are added."""
    headers = [(name.encode(), value.encode()) for name, value in map(parse_header, texts)]
    return Names(name for name, _ in headers), [header for header in headers if header[1]]


class RequestHeaders(RequestRule):
    """Edits what replicas get.

    Args:
        texts: The values of the option.
    """

    name = "request-header"

    def __init__(self, texts: Iterable[str]) -> None:
        self._names, self._headers = _read(texts)

    def admit(self, passage: Passage) -> None:
        """See `RequestRule.admit`."""
        passage.withhold(self._names)
        passage.tell(self._headers)


class AnswerHeaders(AnswerRule):
    """Edits what clients get, also from the load balancer itself.

    Args:
        texts: The values of the option.
    """

    def __init__(self, texts: Iterable[str]) -> None:
        self._names, headers = _read(texts)
        self._lines = lines(headers)

    def finish(self, passage: Passage, head: AnswerHead, answered: Answered) -> None:
        """See `AnswerRule.finish`."""
        head.outgoing = self._names.removed_from(head.outgoing) + self._lines
