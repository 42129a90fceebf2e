"""The interactive client of `bookings`: a menu for a travel agent, which asks for what a command needs."""

import json
import uuid
from typing import Any
from urllib.parse import quote

import click

from analysis.clients.session import Session, show

ASKED = (
    *("travel_date", "return_date", "destination", "departure_city", "flight_number", "hotel", "room_type"),
    *("payment_method", "agency", "special_requests", "loyalty_number"),
)
"""Details of a booking that the client asks for; all may be left empty."""


def talk(url: str) -> None:
    """Greet the user, then run the chosen commands until the user leaves.

    Args:
        url: Where the load balancer listens.
    """
    agent = Agent(Session(url, "bookings"))
    agent.session.talk(
        {
            "offers": ("list what can be booked", (0,), lambda: agent.rows("offers")),
            "offer": ("make or change an offer", (0,), agent.put_offer),
            "ids": ("list the ids of 50 bookings", (0,), agent.ids),
            "mine": ("list the bookings of a customer", (0,), agent.mine),
            "show": ("show one booking", (0,), lambda: agent.one("GET")),
            "book": ("book seats", (0,), agent.book),
            "confirm": ("confirm a booking", (0,), lambda: agent.one("POST", "confirm")),
            "pay": ("change the payment status", (0,), agent.pay),
            "cancel": ("cancel a booking", (0,), lambda: agent.one("DELETE")),
        }
    )


class Agent:
    """Asks the user for details, and prints the answers of the service.

    Args:
        session: The session with the service.
    """

    def __init__(self, session: Session) -> None:
        self.session = session

    def put_offer(self) -> None:
        """Make or change an offer."""
        name = click.prompt("id")
        body = {
            "title": click.prompt("title"),
            "capacity": click.prompt("capacity", type=int),
            "price": click.prompt("price", type=float),
        }
        _print(self.session.ask("PUT", "offers", name, body=body))

    def ids(self) -> None:
        """List the ids of bookings."""
        found = self.session.ask("GET", "bookings", query="?limit=50")
        show(found, lambda answer: "\n".join(booking["id"] for booking in answer["bookings"]))

    def mine(self) -> None:
        """List the bookings of a customer."""
        self.rows("bookings", f"?customer={quote(click.prompt('e-mail'), safe='')}")

    def one(self, method: str, *path: str, body: Any = None) -> None:
        """Show or change one booking."""
        _print(self.session.ask(method, "bookings", click.prompt("id of the booking"), *path, body=body))

    def book(self) -> None:
        """Book seats. When the answer is lost, the same key is sent again."""
        body: dict[str, Any] = {
            "offer": click.prompt("offer"),
            "seats": click.prompt("seats", type=int, default=1),
            "customer": {"name": click.prompt("name"), "email": click.prompt("e-mail")},
        }
        for name in ASKED:
            if text := click.prompt(name.replace("_", " "), default="", show_default=False):
                body[name] = text
        key = uuid.uuid4().hex
        answer = self.session.ask("POST", "bookings", body=body, key=key)
        while isinstance(answer, str) and click.confirm(f"{answer}\nSend it again with the same key?"):
            answer = self.session.ask("POST", "bookings", body=body, key=key)
        if not isinstance(answer, str):
            _print(answer)

    def pay(self) -> None:
        """Change the payment status."""
        status = click.prompt("status", type=click.Choice(["pending", "paid", "failed", "refunded"]))
        self.one("PATCH", body={"payment_status": status})

    def rows(self, name: str, query: str = "?limit=50") -> None:
        """List offers or bookings."""
        found = self.session.ask("GET", name, query=query)
        rows = found[name] if isinstance(found, dict) else [found]
        for row in rows or ["there are none"]:
            show(row, lambda answer: "  ".join(f"{k}={v}" for k, v in answer.items() if v not in (None, "")))


def _print(answer: Any) -> None:
    show(answer, lambda found: json.dumps(found, indent=2))
