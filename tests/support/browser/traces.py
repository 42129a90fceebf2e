"""A trace made by hand, for tests of the replay: two clients, a gateway, three nodes, each kind of event."""

import json
from collections.abc import Iterator
from typing import Any

STALE_READ = [4, 5]
"""The operations of the trace that contradict each other."""


def _events() -> Iterator[dict[str, Any]]:
    yield {
        "e": "run",
        "version": 1,
        "seed": 7,
        "algorithm": "by hand",
        "nodes": ["n1", "n2", "n3"],
        "clients": ["c1", "c2"],
        "settings": {"delay": "1:10", "loss": 0.1},
    }
    number = 0
    for turn in range(6):
        for client, operation in (("c1", f"write({turn})"), ("c2", "read()")):
            yield from _operation(turn, client, operation, number)
            number += 5
    yield from _faults(86.0, number)


def _operation(turn: int, client: str, operation: str, number: int) -> Iterator[dict[str, Any]]:
    """A call that goes through the gateway to n1, which tells n3, and back."""
    first, second, copy, back, last = range(number + 1, number + 6)
    name, writes = operation.split("(")[0], operation.startswith("write")
    op, t = 2 * turn + (1 if writes else 2), 1.0 + 14 * turn + (0 if writes else 1)
    ask = {"kind": "request", "type": name.title(), "text": operation.title()}
    answer = {"kind": "answer", "type": name.title(), "text": str(turn)}
    notice = {"kind": "notice", "type": "Copy", "text": f"Copy({turn})"}

    def send(
        t: float, number: int, path: str, fields: dict[str, str], takes: int, cause: int | None
    ) -> dict[str, Any]:
        sender, to = path.split()
        return {
            "t": t,
            "e": "send",
            "id": number,
            "from": sender,
            "to": to,
            **fields,
            "due": t + takes,
            "cause": cause,
        }

    yield {"t": t, "e": "invoke", "op": op, "client": client, "name": name, "args": [turn] if writes else []}
    yield send(t, first, f"{client} gateway", ask, 1, None)
    yield {"t": t + 1, "e": "receive", "id": first}
    yield send(t + 1, second, "gateway n1", ask, 2, first)
    yield {"t": t + 3, "e": "receive", "id": second}
    if writes:
        yield {"t": t + 3, "e": "store", "node": "n1", "storage": {"value": turn, "text": "<b>&"}}
    yield send(t + 3, copy, "n1 n3", notice, 4, second)
    yield send(t + 3, back, "n1 gateway", answer, 2, second)
    yield {"t": t + 5, "e": "receive", "id": back}
    yield send(t + 5, last, f"gateway {client}", answer, 1, back)
    yield {"t": t + 6, "e": "receive", "id": last}
    yield {"t": t + 6, "e": "return", "op": op, "outcome": "ok", "value": None if writes else turn}
    lost = {"t": t + 6.5, "e": "lose", "id": copy, "why": "loss"}
    yield lost if turn == 1 else {"t": t + 7, "e": "receive", "id": copy}


def _faults(t: float, number: int) -> Iterator[dict[str, Any]]:
    ask = {"kind": "request", "type": "Vote", "text": "Vote(term=1)"}
    yield {"t": t, "e": "partition", "groups": [["n1", "n2"], ["n3"]]}
    yield {
        "t": t + 1,
        "e": "send",
        "id": number + 1,
        "from": "n2",
        "to": "n3",
        **ask,
        "due": t + 5,
        "cause": None,
    }
    yield {"t": t + 3, "e": "lose", "id": number + 1, "why": "partition"}
    yield {"t": t + 4, "e": "crash", "node": "n2", "storage": "lost"}
    yield {"t": t + 5, "e": "pause", "node": "n1"}
    yield {"t": t + 6, "e": "skew", "node": "n3", "factor": 1.5, "offset": 2}
    yield {"t": t + 8, "e": "heal"}
    yield {"t": t + 9, "e": "restart", "node": "n2"}
    yield {"t": t + 9, "e": "resume", "node": "n1"}
    yield {"t": t + 9, "e": "leader", "node": "n1"}
    yield {
        "t": t + 10,
        "e": "send",
        "id": number + 2,
        "from": "n1",
        "to": "n2",
        **ask,
        "due": t + 14,
        "cause": None,
    }
    yield {"t": t + 10, "e": "duplicate", "id": number + 3, "of": number + 2, "due": t + 16}
    yield {"t": t + 11, "e": "slow", "from": "n1", "to": "n3", "factor": 4}
    yield {"t": t + 14, "e": "receive", "id": number + 2}
    yield {"t": t + 14, "e": "error", "node": "n2", "text": "KeyError: 'term' in line 12"}
    refusal = {"kind": "refusal", "type": "Vote", "text": "n2 has failed to answer Vote"}
    yield {
        "t": t + 14,
        "e": "send",
        "id": number + 4,
        "from": "n2",
        "to": "n1",
        **refusal,
        "due": t + 16,
        "cause": number + 2,
    }
    yield {"t": t + 16, "e": "receive", "id": number + 3}
    yield {"t": t + 16, "e": "receive", "id": number + 4}
    sentence = "The history is not linearizable: c2 reads 1 after </script><b>c1</b> has written 2."
    yield {
        "t": t + 17,
        "e": "verdict",
        "check": "linearizable",
        "holds": False,
        "sentence": sentence,
        "operations": STALE_READ,
    }


def sample_trace() -> list[str]:
    """The lines of the trace."""
    events = sorted(_events(), key=lambda event: event.get("t", 0))
    return [json.dumps(event, separators=(",", ":")) for event in events]
