"""Finds the *background requests* of a replica: those that stay open without delaying a new request.

`proxy.core.stream_load` decides about WebSockets and streams. A long poll or a download cannot be told from a
slow page, until its replica serves a request that was sent much later. A stuck or single-threaded replica
never does that, so its requests keep counting as load.

A replica that is full of long polls looks too loaded to get such a later request. It therefore gets a *trial*
now and then: a request that shows whether it is free. Until that one arrives, it counts as lightly loaded.
"""

from typing import Final

from loadbalancer.routing.upstream import TRIAL_LOAD, Upstream

OVERTAKE_SECONDS: Final = 1.0
"""How much later the served request must have been sent. Ordinary pages overtake each other by less."""

OVERTAKE_FACTOR: Final = 4
"""The same as a multiple of its own duration, because slow requests overtake each other by more."""

FIRST_TRIAL_SECONDS: Final = 1.0
"""How long a replica gets no request before a trial. The time doubles with each trial until a success,
because a stuck replica loses those requests.
"""


def review_requests(upstream: Upstream, now: float) -> None:
    """Move the overtaken requests of an upstream to the background, and offer it a trial if one is due."""
    work = upstream.work
    if not work.held:
        return

    margin = max(OVERTAKE_SECONDS, OVERTAKE_FACTOR * work.served_latency)
    for request, sent_at in work.held.items():
        if sent_at >= work.served_sent_at - margin:
            break
        if request not in work.background and request not in work.active_streams:
            upstream.add_background(request, sent_at)

    quiet_seconds = now - next(reversed(work.held.values()))
    possible_polls = upstream.waiting - len(work.active_streams)
    if possible_polls > TRIAL_LOAD and quiet_seconds >= FIRST_TRIAL_SECONDS * 2**upstream.trials:
        upstream.offer_trial()
