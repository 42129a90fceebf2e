"""Decides what a guest may do: a client without the admin token, where the user has set none.

Nothing here looks at where a request comes from. Behind a plain reverse proxy, a visitor's request is the
same as one from this machine. A route that is not listed admits no guest.
"""

import json
from enum import Enum
from typing import Any

from quart import Response, g, request

from loadbalancer.api.problems import OUTPUT_SEPARATOR


class GuestScope(Enum):
    """The services for which a route admits guests."""

    NONE = "none"
    SAMPLES = "samples"
    APPLICATIONS = "applications"
    """The samples, and with `admin-guests` any other service too."""


_APPLICATION_ROUTES = {
    **dict.fromkeys(("/add", "/lb/add"), ("GET", "POST")),
    **dict.fromkeys(("/rm", "/lb/rm"), ("GET", "DELETE")),
    "/lb/replicas": ("GET", "POST", "DELETE"),
    "/lb/metrics": ("GET",),
    "/lb/ring": ("GET",),
}

_SAMPLE_ROUTES = {
    # What the dashboard shows
    "/lb/deploy": ("GET",),
    "/lb/events": ("GET",),
    "/lb/logs": ("GET",),
    "/lb/openapi.json": ("GET",),
    "/lb/processes": ("GET",),
    "/lb/scaling": ("GET",),
    "/lb/services": ("GET",),
    "/lb/status": ("GET",),
    "/lb/usage": ("GET",),
    "/lb/versions": ("GET",),
    # Its buttons, except for those that choose what runs
    "/lb/pause": ("POST",),
    "/lb/processes/<name>/scale": ("POST",),
    "/lb/replicas/<hostname>/restart": ("POST",),
    "/lb/replicas/add": ("POST",),
    "/lb/replicas/remove": ("POST",),
    "/lb/resume": ("POST",),
    # The playground
    "/lb/playground": ("GET", "POST", "DELETE"),
    "/lb/playground/experiment": ("POST", "DELETE"),
    "/lb/playground/faults": ("POST",),
    "/lb/playground/status": ("GET",),
}


def get_guest_scope() -> GuestScope:
    """Return for which services a guest may send the current request."""
    if request.url_rule is None:  # No handler runs, and the response names the mistake in the request.
        return GuestScope.APPLICATIONS if request.path in _APPLICATION_ROUTES else GuestScope.SAMPLES

    route = request.url_rule.rule
    method = "GET" if request.method == "HEAD" else request.method
    if method in _APPLICATION_ROUTES.get(route, ()):
        return GuestScope.APPLICATIONS
    return GuestScope.SAMPLES if method in _SAMPLE_ROUTES.get(route, ()) else GuestScope.NONE


def mark_guest() -> None:
    g.is_guest = True


def is_guest() -> bool:
    """Return whether the current request was admitted as that of a guest."""
    return "is_guest" in g


async def remove_output(response: Response) -> None:
    """Remove a program's last output from the reasons and the error in a response."""
    if response.is_json and OUTPUT_SEPARATOR.encode() in (body := await response.get_data(as_text=False)):
        response.set_data(json.dumps(_cut_output(json.loads(body))) + "\n")


def _cut_output(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _cut_output(item) for key, item in value.items()}
    if isinstance(value, list):
        return list(map(_cut_output, value))
    return value.partition(OUTPUT_SEPARATOR)[0] if isinstance(value, str) else value
