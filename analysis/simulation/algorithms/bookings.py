"""Bookings: stateless nodes sell seats that are stored in one central
database.

This models the transactions of `server/bookings` and uses its capacity
and hold rules (`server.bookings.rules`). The database is a separate
node (`analysis.simulation.database`). To prevent deadlocks, all
transactions acquire locks in the same order: key, offer, booking.

Each booking has an idempotency key, which is stored with the response
in the same transaction. If a commit is not acknowledged, the node
retries the transaction, which either finds the key or books for the
first time. A booking starts as a hold that expires by the database
clock.

Promise: each offer is linearizable. It is never overbooked, and a
booking counts once however often it is sent. This holds despite message
delay, loss, duplication, partitions, and crashes that preserve storage.
No booking succeeds while the database is unreachable.

It breaks

- when a read treats a hold as expired without recording that. A
  confirmation may still be in flight, and the read then reports seats
  that never become free,
- when the database loses its storage, and with it acknowledged
  bookings,
- when the database clock runs fast or slow, so that holds expire
  earlier or later than HOLD,
- when a client retries a booking with a different key, which creates a
  second booking.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, ClassVar

from analysis.simulation.checkers import linearizability
from analysis.simulation.checkers.history import HOLDS, Operation, Verdict
from analysis.simulation.checkers.holds import Holds, late_confirmations, with_expiries
from analysis.simulation.clients import Client
from analysis.simulation.database import Commit, Database, Lock, Rollback, Row, Rows, Select
from analysis.simulation.hazards import MANY, Hazards
from analysis.simulation.settings import STEPS_PER_SECOND, Role
from server.bookings.rules import Inventory, State, cancel, confirm, state_at
from server.cluster.endpoints import endpoint
from server.cluster.node import NoAnswerError, Node, RefusedError

if TYPE_CHECKING:
    from analysis.simulation.world import World

DATABASE = "database"
"""ID of the database node."""
OFFERS = {"A": 4, "B": 6}
"""The capacity of each offer."""
HOLD = 4.0
"""Seconds until a hold expires."""
TRIES = 4
"""Maximum attempts for a transaction and for a client request."""


@dataclass(frozen=True, slots=True)
class Book:
    """Client request to book seats. `key` is the idempotency key."""

    key: str
    offer: str
    seats: int


@dataclass(frozen=True, slots=True)
class Confirm:
    """Client request to confirm a hold."""

    booking: str


@dataclass(frozen=True, slots=True)
class Cancel:
    """Client request to cancel a booking."""

    booking: str


@dataclass(frozen=True, slots=True)
class Left:
    """Client request for the number of available seats."""

    offer: str


Writes = dict[Row, Any]
"""The rows that a transaction changes."""


def select(offer: str) -> Select:
    """The statement that reads an offer and its bookings."""
    return Select(("offer", offer), "booking", f"{offer}/")


class Offers(Database):
    """The database with the offers."""

    initial: ClassVar[Mapping[Row, Any]] = {("offer", name): (seats, 0) for name, seats in OFFERS.items()}


class BookingClient(Client):
    """A client that books seats, then confirms, cancels or abandons
    each booking. It retries requests.
    """

    def __init__(self, world: "World", id: str, role: Role) -> None:
        super().__init__(world, id, role)
        self.mine: deque[tuple[str, str, str]] = deque()
        """Offer, key and ID of each booking that is not yet confirmed
        or cancelled.
        """
        self.number = 0

    async def operate(self) -> None:
        """Call one operation on one offer."""
        roll = self.rng.random()
        if self.mine and roll < 0.4:
            offer, key, booking = self.mine.popleft()
            kind = self.rng.random()
            if kind < 0.5:
                await self.call("confirm", Confirm(booking), argument=key, key=offer, tries=TRIES)
            elif kind < 0.85:
                await self.call("cancel", Cancel(booking), argument=key, key=offer, tries=TRIES)
            return
        offer = self.rng.choice(sorted(OFFERS))
        if roll < 0.6 or self.role is Role.READER:
            await self.call("left", Left(offer), key=offer, tries=TRIES)
            return
        self.number += 1
        key, seats = f"{self.id}-{self.number}", self.rng.randint(1, 2)
        message = Book(key, offer, seats)
        booking = await self.call("book", message, argument=(key, seats), key=offer, tries=TRIES, result=bool)
        if booking:
            self.mine.append((offer, key, booking))

    @classmethod
    def judge(cls, check: str, history: Sequence[Operation]) -> Verdict:
        """Check each offer's history, taking hold expiry into
        account.
        """
        if check != "linearizable":
            return super().judge(check, history)
        steps = HOLD * STEPS_PER_SECOND
        for offer, capacity in OFFERS.items():
            offer_history = [operation for operation in history if operation.key == offer]
            # The database counts whole milliseconds.
            verdict = linearizability.check(with_expiries(offer_history, steps - 1), Holds(capacity))
            if not verdict:
                return Verdict(
                    False,
                    verdict.reason,
                    [involved for involved in verdict.operations if involved in offer_history],
                )
        for booking, confirmation in late_confirmations(history, steps + 1):
            reason = f"{confirmation} comes after the hold of {booking} has ended"
            return Verdict(False, reason, (booking, confirmation))
        return HOLDS


class Bookings(Node):
    """A stateless node that serves clients."""

    client: ClassVar[type[Client]] = BookingClient
    hazards: ClassVar[Hazards] = Hazards(draws=replace(MANY, skews=0))
    companions: ClassVar[Mapping[str, type[Node]]] = {DATABASE: Offers}

    async def transact(self, work: Callable[[str], Awaitable[tuple[Any, Writes]]]) -> Any:
        """Run a transaction, retrying if the database aborts it or does
        not respond.

        Args:
            work: Given a transaction ID, acquires the locks and returns
                the result and the writes.

        Raises:
            RefusedError: All attempts failed. The last one may still
                have committed.
        """
        for _ in range(TRIES):
            name = f"{self.id}.{self.rng.getrandbits(48):012x}"
            try:
                result, writes = await work(name)
                await self.ask(DATABASE, Commit(name, writes))
            except NoAnswerError:
                self.send(DATABASE, Rollback(name))
            else:
                return result
        raise RefusedError("the database does not respond")

    async def lock(self, name: str, row: Row) -> tuple[Any, int]:
        """Lock a row. Return the row and the database time at which the
        lock was granted.
        """
        rows: Rows = await self.ask(DATABASE, Lock(name, row))
        return rows.rows[row], rows.now

    @endpoint(Book)
    async def book(self, message: Book, sender: str) -> str:
        """Book seats. Return the booking ID, or an empty string if the
        offer is sold out.
        """
        key, offer = ("key", message.key), ("offer", message.offer)

        async def work(name: str) -> tuple[str, Writes]:
            existing, _ = await self.lock(name, key)
            if existing is not None:
                return existing, {}
            row, now = await self.lock(name, offer)
            inventory = Inventory(*row)
            writes: Writes = {}
            if not inventory.fits(message.seats):
                selected: Rows = await self.ask(DATABASE, select(message.offer))
                inventory, writes = self.release_expired(selected, inventory)
            booking = ""
            if inventory.fits(message.seats):
                inventory = inventory.take(message.seats)
                booking = f"{message.offer}/{self.rng.getrandbits(48):012x}"
                writes["booking", booking] = message.seats, State.HELD, now + int(HOLD * 1000)
            writes[offer] = inventory.capacity, inventory.taken
            writes[key] = booking
            return booking, writes

        return str(await self.transact(work))

    def release_expired(self, selected: Rows, inventory: Inventory) -> tuple[Inventory, Writes]:
        """Release the seats of expired holds. Return the new inventory
        and the rows to write.
        """
        writes: Writes = {}
        for row, value in selected.rows.items():
            if row[0] == "booking" and value[1] is State.HELD:
                seats, state, expires_at = value
                if state_at(state, expires_at, selected.now) is State.EXPIRED:
                    writes[row] = seats, State.EXPIRED, expires_at
                    inventory = inventory.release(seats)
        return inventory, writes

    @endpoint(Confirm)
    async def confirm(self, message: Confirm, sender: str) -> str:
        """Confirm a hold and return the booking's state."""

        async def work(name: str) -> tuple[str, Writes]:
            await self.lock(name, ("offer", message.booking.partition("/")[0]))
            row = "booking", message.booking
            (seats, state, expires_at), now = await self.lock(name, row)
            step = confirm(state, expires_at, now)
            return step.state.value, {row: (seats, step.state, expires_at)} if step.changed else {}

        return str(await self.transact(work))

    @endpoint(Cancel)
    async def cancel(self, message: Cancel, sender: str) -> str:
        """Cancel a booking, release its seats and return its state."""

        async def work(name: str) -> tuple[str, Writes]:
            offer = "offer", message.booking.partition("/")[0]
            inventory, _ = await self.lock(name, offer)
            row = "booking", message.booking
            (seats, state, expires_at), now = await self.lock(name, row)
            step = cancel(state, expires_at, now, seats)
            if not step.changed:
                return step.state.value, {}
            left = Inventory(*inventory).release(step.released)
            return step.state.value, {
                row: (seats, step.state, expires_at),
                offer: (left.capacity, left.taken),
            }

        return str(await self.transact(work))

    @endpoint(Left)
    async def left(self, message: Left, sender: str) -> int:
        """Return the number of available seats, after recording any
        expired holds.
        """
        selected: Rows = await self.ask(DATABASE, select(message.offer))
        inventory = Inventory(*selected.rows["offer", message.offer])
        _, expired = self.release_expired(selected, inventory)
        return await self.mark_expired(message.offer) if expired else inventory.left

    async def mark_expired(self, offer: str) -> int:
        """Record an offer's expired holds and return the number of
        available seats.
        """

        async def work(name: str) -> tuple[int, Writes]:
            await self.lock(name, ("offer", offer))
            selected: Rows = await self.ask(DATABASE, select(offer))
            inventory, writes = self.release_expired(selected, Inventory(*selected.rows["offer", offer]))
            return inventory.left, {**writes, ("offer", offer): (inventory.capacity, inventory.taken)}

        return int(await self.transact(work))
