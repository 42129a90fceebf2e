"""The model of a replica. It responds through a *reply*, such as a `textbook.TextbookReply`."""

import asyncio
import math
from collections import Counter, deque

from tests.support.fleet.fakes import now

QUICK_SECONDS = 0.002
TOKEN_INTERVAL_SECONDS, TICK_INTERVAL_SECONDS = 0.5, 2

RECOGNITION_SECONDS = 8
"""How long a new open request may pass for load."""

FILE_PATHS = ["/site.css", "/app.js", "/logo.png", "/font.woff2"]

STATIC_PATHS = {"/static", *FILE_PATHS}
"""These need no slot and no database. A load balancer cannot tell the first from a page."""

ERRORS = {"/broken": 500, "/limited": 429}
OPEN_RESPONSES = {"/socket": "upgrade", "/ticker": "events", "/subscribe": "events", "/download": "download"}


def call_later(seconds, function, *arguments):
    asyncio.get_running_loop().call_later(seconds, function, *arguments)


class ModelReplica:
    """Works on `slots` requests at once, and holds any number of open requests for free.

    `executions` counts how often the replicas of a cell have begun to work on each request, by its number.
    """

    def __init__(self, slots, executions):
        self.fault = None
        self.executions = executions
        self._slots = self._free_slots = slots
        self._queue = deque()
        self._load_ends = []
        self._postponed = None
        """The calls that wait while a request blocks the event loop."""

    @property
    def is_blocked(self):
        return self._postponed is not None

    def count_possible_load(self):
        """Return how many requests a load balancer may fairly take for load."""
        self._load_ends = [end for end in self._load_ends if end >= now()]
        return self._slots - self._free_slots + len(self._queue) + len(self._load_ends)

    def make_sibling(self):
        """Return the model of another instance of the same program."""
        return type(self)(self._slots, self.executions)

    def handle(self, path, seconds, number, reply):
        self._call(self._route, path, seconds, number, reply)

    def _call(self, function, *arguments):
        if self.is_blocked:
            self._postponed.append((function, *arguments))
        else:
            function(*arguments)

    def _call_later(self, seconds, function, *arguments):
        call_later(seconds, self._call, function, *arguments)

    def _block(self, seconds, reply):
        self._postponed = [(reply.respond, 200)]
        call_later(seconds, self._unblock)

    def _unblock(self):
        calls, self._postponed = self._postponed, None
        for call in calls:
            self._call(*call)

    def _route(self, path, seconds, number, reply):
        if status := self._take_error(path):
            self._respond_after(QUICK_SECONDS, reply, status)
        elif self.fault == "stuck":
            pass
        elif path in STATIC_PATHS:
            self._respond_after(QUICK_SECONDS, reply, 200)
        elif self.fault == "stuck-but-static" or path == "/hanging":
            pass
        elif path == "/blocking":
            self.executions[number] += 1
            self._block(seconds, reply)
        elif path == "/slow":
            self.executions[number] += 1
            self._respond_after(seconds, reply, 200)
        elif path == "/poll" or path in OPEN_RESPONSES:
            self._hold_open(path, seconds, reply)
        else:
            self._enqueue(path, seconds, number, reply)

    def _take_error(self, path):
        if self.fault == "blip" and path not in STATIC_PATHS:
            self.fault = None
            return 500
        if self.fault == "500" or (self.fault == "500-but-static" and path not in STATIC_PATHS):
            return 500
        if self.fault == "shedding" and not self._free_slots:
            return 503
        return ERRORS.get(path)

    def _respond_after(self, seconds, reply, status):
        self._load_ends.append(now() + seconds)
        self._call_later(seconds, reply.respond, status)

    def _hold_open(self, path, seconds, reply):
        self._load_ends.append(now() + RECOGNITION_SECONDS)
        if path == "/poll":
            self._call_later(seconds, reply.respond, 200)
            return

        self._call_later(QUICK_SECONDS, reply.begin, OPEN_RESPONSES[path])
        if path == "/ticker":
            self._call_later(TICK_INTERVAL_SECONDS, self._send_data, reply, TICK_INTERVAL_SECONDS, math.inf)

    def _enqueue(self, path, seconds, number, reply):
        # A model server sends the head of its response at once, even if the request has to wait.
        if path == "/tokens":
            self._call_later(QUICK_SECONDS, reply.begin, "events")

        self._queue.append((path, seconds, number, reply))
        self._start_next()

    def _start_next(self):
        while self._free_slots and self._queue:
            path, seconds, number, reply = self._queue.popleft()
            if not reply.is_open:
                continue

            self.executions[number] += 1
            self._free_slots -= 1
            self._call_later(seconds, self._finish, path, reply)
            if path == "/tokens":
                self._call_later(0.02, self._send_data, reply, TOKEN_INTERVAL_SECONDS, now() + seconds)

    def _send_data(self, reply, interval, until):
        if reply.is_open and now() < until:
            reply.send_data()
            self._call_later(interval, self._send_data, reply, interval, until)

    def _finish(self, path, reply):
        if path == "/tokens":
            reply.end()
        else:
            reply.respond(200)

        self._free_slots += 1
        self._start_next()


class OneThreadReplica(ModelReplica):
    """Handles one request at a time, as gunicorn does, and even if its client has left."""

    def _route(self, _path, seconds, number, reply):
        self.executions[number] += 1
        self._block(seconds, reply)


def count_slots(cell):
    return 8 if cell.has_tokens else 2


def make_replicas(cell):
    """Return the models for a cell, by the number of their replica. Some are for replicas that are added."""
    model, executions = OneThreadReplica if cell.has_slow_reads else ModelReplica, Counter()
    return {number: model(count_slots(cell), executions) for number in range(1, 7)}
