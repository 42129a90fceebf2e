"""The model of a well-tuned conventional proxy. It is no real nginx or HAProxy.

It has a textbook policy, backup servers, and a passive check like nginx's. Its timeout equals the patience of
its clients, and a kill or a deployment costs it nothing.
"""

import itertools
import math
import random
from collections import Counter, defaultdict, deque

from tests.support.fleet.fakes import now
from tests.support.grid.visitors import Call

MAX_FAILS, FAIL_TIMEOUT_SECONDS = 5, 10
LOAD_FACTOR = 1.25


def list_textbook_policies(cell):
    """Return the policies that an expert would try. Keys that repeat are meant to be hashed."""
    if cell.keys in ("users", "hot-key"):
        return "hash", "bounded-hash"
    return "round-robin", "least-connections"


class Textbook:
    def __init__(self, cell, policy, replicas):
        self.in_flight = Counter()
        self._cell, self._policy, self._replicas = cell, policy, replicas
        self._numbers = list(range(1, cell.replicas + 1))
        self._failed_at = defaultdict(lambda: deque(maxlen=MAX_FAILS))
        self._down_until = defaultdict(float)
        self._turn = 0
        self._request_numbers = itertools.count()

    async def change(self, name):
        if name in ("add", "add-and-remove"):
            self._numbers.append(self._numbers[-1] + 1)
        if name == "add-and-remove":
            del self._numbers[0]

    def start(self, request):
        number = self._pick(request)
        reply = TextbookReply(self, number, request)
        self.in_flight[number] += 1
        self._replicas[number].handle(request.path, request.seconds, next(self._request_numbers), reply)
        return reply.call

    def record_failure(self, number):
        times = self._failed_at[number]
        times.append(now())

        if len(times) == MAX_FAILS and now() - times[0] < FAIL_TIMEOUT_SECONDS:
            self._down_until[number] = now() + FAIL_TIMEOUT_SECONDS
            times.clear()

    def _pick(self, request):
        up = [number for number in self._numbers if self._down_until[number] <= now()]
        if request.cookie and int(request.cookie) in up:
            return int(request.cookie)

        choices = [number for number in up if number != self._cell.backup] or up or self._numbers
        self._turn += 1
        if request.key and self._policy in ("hash", "bounded-hash"):
            return self._pick_by_key(request.key, choices)

        first = self._turn % len(choices)
        if self._policy in ("round-robin", "hash"):
            return choices[first]
        return min(choices[first:] + choices[:first], key=self.in_flight.__getitem__)

    def _pick_by_key(self, key, choices):
        ranked = sorted(choices, key=lambda number: random.Random(f"{key} {number}").random())
        if self._policy == "hash":
            return ranked[0]

        total = sum(self.in_flight[number] for number in choices) + 1
        bound = math.ceil(LOAD_FACTOR * total / len(choices))
        return next(number for number in ranked if self.in_flight[number] < bound)


class TextbookReply:
    """Passes a replica's response straight to the client."""

    def __init__(self, balancer, number, request):
        self.call = Call()
        self.call.close = self.end
        self._balancer, self._number, self._request = balancer, number, request

    @property
    def is_open(self):
        return not self.call.is_over

    def respond(self, status):
        self._set_status(status)
        self.end()

    def begin(self, kind):
        self._set_status(101 if kind == "upgrade" else 200)

    def send_data(self):
        self.call.has_data = True
        self.call.changed.set()

    def end(self):
        if not self.is_open:
            return

        self.call.is_over = True
        self.call.changed.set()
        self._balancer.in_flight[self._number] -= 1

        # An expert gives long polls a longer timeout.
        has_timed_out = not self.call.status and self._request.path != "/poll"
        if has_timed_out or self.call.status >= 500:
            self._balancer.record_failure(self._number)

    def _set_status(self, status):
        if self.is_open:
            self.call.status, self.call.cookie = status, str(self._number)
            self.call.changed.set()
