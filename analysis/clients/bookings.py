"""The interactive `bookings` client: a travel agent's menu that prompts for each command's input."""

import json
import uuid
from typing import Any
from urllib.parse import quote

import click

from analysis.clients.session import InteractiveSession, print_response

OPTIONAL_FIELDS = (
    *("travel_date", "return_date", "destination", "departure_city", "flight_number", "hotel", "room_type"),
    *("payment_method", "agency", "special_requests", "loyalty_number"),
)
"""The optional booking details that the client prompts for."""


def run_client(url: str, **session_options: Any) -> bool:
    """Run the menu against the load balancer at `url` until the user exits. Return as `run_prompt` does."""
    agent = BookingMenu(InteractiveSession(url, "bookings", **session_options))
    return agent.session.run_prompt(
        {
            "offers": ("list the offers", (0,), lambda: agent.list_rows("offers")),
            "offer": ("create or update an offer", (0,), agent.put_offer),
            "ids": ("list the ids of 50 bookings", (0,), agent.list_booking_ids),
            "mine": ("list the bookings of a customer", (0,), agent.list_customer_bookings),
            "show": ("show one booking", (0,), lambda: agent.call_booking("GET")),
            "book": ("book seats", (0,), agent.book),
            "confirm": ("confirm a booking", (0,), lambda: agent.call_booking("POST", "confirm")),
            "pay": ("change the payment status", (0,), agent.set_payment_status),
            "cancel": ("cancel a booking", (0,), lambda: agent.call_booking("DELETE")),
        }
    )


class BookingMenu:
    """The commands of the `bookings` client. Each prompts for its input and prints the service's response."""

    def __init__(self, session: InteractiveSession) -> None:
        self.session = session

    def put_offer(self) -> None:
        """Prompt for an offer's ID, title, capacity and price, and create or update the offer."""
        name = click.prompt("id")
        body = {
            "title": click.prompt("title"),
            "capacity": click.prompt("capacity", type=int),
            "price": click.prompt("price", type=float),
        }
        _print_json(self.session.request("PUT", "offers", name, body=body))

    def list_booking_ids(self) -> None:
        response = self.session.request("GET", "bookings", query="?limit=50")
        print_response(
            response, lambda response: "\n".join(booking["id"] for booking in response["bookings"])
        )

    def list_customer_bookings(self) -> None:
        self.list_rows("bookings", f"?customer={quote(click.prompt('e-mail'), safe='')}")

    def call_booking(self, method: str, *path: str, body: Any = None) -> None:
        """Prompt for a booking ID, and send a request for that booking."""
        _print_json(
            self.session.request(method, "bookings", click.prompt("id of the booking"), *path, body=body)
        )

    def book(self) -> None:
        """Book seats. If the response is lost, offer to retry with the same idempotency key."""
        body: dict[str, Any] = {
            "offer": click.prompt("offer"),
            "seats": click.prompt("seats", type=int, default=1),
            "customer": {"name": click.prompt("name"), "email": click.prompt("e-mail")},
        }
        for name in OPTIONAL_FIELDS:
            if text := click.prompt(name.replace("_", " "), default="", show_default=False):
                body[name] = text
        key = uuid.uuid4().hex
        response = self.session.request("POST", "bookings", body=body, key=key)
        while isinstance(response, str) and click.confirm(f"{response}\nSend it again with the same key?"):
            response = self.session.request("POST", "bookings", body=body, key=key)
        if not isinstance(response, str):
            _print_json(response)

    def set_payment_status(self) -> None:
        status = click.prompt("status", type=click.Choice(["pending", "paid", "failed", "refunded"]))
        self.call_booking("PATCH", body={"payment_status": status})

    def list_rows(self, name: str, query: str = "?limit=50") -> None:
        """Print one line for each item of the collection `name`, which is `offers` or `bookings`."""
        response = self.session.request("GET", name, query=query)
        rows = response[name] if isinstance(response, dict) else [response]
        for row in rows or ["there are none"]:
            print_response(
                row,
                lambda response: "  ".join(f"{k}={v}" for k, v in response.items() if v not in (None, "")),
            )


def _print_json(response: Any) -> None:
    print_response(response, lambda response: json.dumps(response, indent=2))
