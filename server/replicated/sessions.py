"""Causal sessions: reads the client's label from each request and adds the next label to the response.

A label is a vector timestamp of the updates that a client has seen. It travels in both a cookie and the
`X-Causal-Label` header. The cookie gives each browser a session automatically, and the header lets a program
manage its own sessions.
"""

import re
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from quart import Quart, Response, g, request
from werkzeug.sansio.http import parse_cookie

from server.lazy.timestamps import merge_timestamps
from server.rejection import RequestRejectedError
from server.replicated.node import ReplicatedNode
from server.replicated.service import ReplicatedService
from server.replicated.signed_labels import InvalidLabelError

LABEL_HEADER = "X-Causal-Label"
IDEMPOTENCY_KEY_HEADER = "Idempotency-Key"
CATCH_UP_HEADER = "X-Catch-Up"

_IDEMPOTENCY_KEY_PATTERN = re.compile(r"[\x21-\x7e]{1,255}")


def is_forwarded() -> bool:
    """Whether the current request has come through a load balancer."""
    return "X-Forwarded-For" in request.headers


def read_idempotency_key(resource: str) -> str:
    """Return the request's idempotency key, which becomes the update id, or "" if it has none.

    The load balancer retries a DELETE with the same request ids when a replica crashes, and at least one of
    them is unique. A forwarded DELETE without a key therefore gets one that is derived from those ids.

    Args:
        resource: The resource being changed. It is part of a derived key because a client may reuse its ids.

    Raises:
        RequestRejectedError: The key is invalid.
    """
    key = request.headers.get(IDEMPOTENCY_KEY_HEADER)
    if key is not None and not _IDEMPOTENCY_KEY_PATTERN.fullmatch(key):
        raise RequestRejectedError(400, f"{IDEMPOTENCY_KEY_HEADER} has 1 to 255 visible ASCII characters")
    ids = [*request.headers.getlist("X-Request-Id"), *request.headers.getlist("X-LB-Request-Id")]
    if key is None and request.method == "DELETE" and ids and is_forwarded():
        return " ".join((*ids, resource))  # Client keys never contain spaces.
    return key or ""


class CausalSessions:
    """Makes each request wait for the updates that its client has already seen.

    A signed vector timestamp (the causal label) lists those updates. `cookie` is the name of the cookie that
    carries the label.
    """

    def __init__(self, app: Quart, service: ReplicatedService, cookie: str) -> None:
        self._service = service
        self._cookie = cookie
        app.after_request(self._add_label)

    async def caught_up_node(self) -> ReplicatedNode:
        """Return the node once it has every update that the current client has seen."""
        node, label = self._open_session()
        may_fetch = request.headers.get(CATCH_UP_HEADER) != "gossip"
        await node.prepare_query(request.path, label, may_fetch=may_fetch)
        return node

    async def update(self, resource: str, decide: Callable[[ReplicatedNode], list[Any]]) -> list[Any]:
        """Perform an update for the current request.

        Args:
            resource: The resource being changed.
            decide: Builds the update or rejects the request. It is skipped for a retry.

        Returns:
            The replicated update, or the original update if this is a retry.
        """
        node, label = self._open_session()
        executed = await node.update(read_idempotency_key(resource), label, lambda: decide(node))
        update: list[Any] = executed.update
        return update

    def _open_session(self) -> tuple[ReplicatedNode, dict[str, int]]:
        # The load balancer learns that a replica is offline only from its next heartbeat. The replica
        # serves the requests that are forwarded until then, because their clients cannot choose another.
        node = self._service.joined_node if is_forwarded() else self._service.node
        g.session = node, self._read_label()
        session: tuple[ReplicatedNode, dict[str, int]] = g.session
        return session

    def _read_label(self) -> dict[str, int]:
        """Verify and merge all labels in the current request.

        An invalid cookie is ignored and later replaced. Browsers share cookies across the ports of a host, so
        another fleet may have set it.

        Raises:
            InvalidLabelError: A header label is invalid. Ignoring it would break the guarantee that the
                client expects.
        """
        signer, timestamps = self._service.labels, []
        for text in request.headers.getlist(LABEL_HEADER):
            timestamps += [signer.verify(item.strip()) for item in text.split(",")]
        for cookies in request.headers.getlist("Cookie"):
            for text in parse_cookie(cookies).getlist(self._cookie):
                with suppress(InvalidLabelError):
                    timestamps.append(signer.verify(text))
        return merge_timestamps(*timestamps)

    async def _add_label(self, response: Response) -> Response:
        """Add the client's new causal label to the response, as a header and as a cookie.

        Every response that depends on the replicated state gets the label, including error responses.
        """
        if "session" in g:
            node, label = g.session
            text = self._service.labels.sign(node.replica.label(label))
            response.headers[LABEL_HEADER] = text
            response.headers["Set-Cookie"] = f"{self._cookie}={text}; HttpOnly; Path=/; SameSite=Lax"
        return response
