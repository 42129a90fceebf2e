"""The interactive `ratings` client."""

from functools import partial
from typing import Any

import click

from analysis.clients.arguments import quote_name, split_around_name
from analysis.clients.session import Command, InteractiveSession, print_response


def run_client(url: str, own_user: str | None = None, **session_options: Any) -> None:
    """Run the prompt against the load balancer at `url` until the user exits.

    With `own_user`, the commands act as that user and name none.
    """
    session = InteractiveSession(url, "ratings", **session_options)

    def show_average(movie: str) -> None:
        print_response(session.request("GET", "movies", movie), _format_average)

    def list_user_ratings(user: str) -> None:
        response = session.request("GET", "ratings", user)
        print_response(
            response,
            lambda message: "\n".join(f"{r['movie']}: {r['rating']}" for r in message["ratings"]) or "none",
        )

    def call_rating(method: str, user: str, movie: str, rating: str | None = None) -> None:
        try:
            body = None if rating is None else {"rating": float(rating)}
        except ValueError:
            click.echo(f"{rating!r} is not a number")
            return
        response = session.request(method, "ratings", user, movie, body=body)
        print_response(response, _format_deletion if method == "DELETE" else _format_rating)

    def rating_command(method: str, arguments: str, description: str) -> Command:
        handler = partial(call_rating, method)
        if own_user is None:
            arguments = f"USER {arguments}"
        else:
            handler = partial(handler, own_user)
        return f"{arguments:<17} {description}", (len(arguments.split()),), handler

    commands: dict[str, Command] = {
        "average": ("FILM              the average of a film", (1,), show_average),
        "user": ("USER              all ratings of a user", (1,), list_user_ratings),
        "create": rating_command("POST", "FILM RATING", "rate a film"),
        "read": rating_command("GET", "FILM", "one rating"),
        "update": rating_command("PUT", "FILM RATING", "change a rating"),
        "delete": rating_command("DELETE", "FILM", "delete a rating"),
    }
    if own_user is not None:
        commands["mine"] = ("                  all your ratings", (0,), partial(list_user_ratings, own_user))
        click.echo(f"You are user {quote_name(own_user)}.")

    session.run_prompt(commands, partial(_split_arguments, names_user=own_user is None))


def _split_arguments(command: str, text: str, *, names_user: bool) -> list[str]:
    """Return the arguments of a command. The film is whatever stands between the user and the rating."""
    before = 1 if names_user else 0
    if command in ("create", "update"):
        return split_around_name(text, before=before, after=1)
    if command in ("read", "delete"):
        return split_around_name(text, before=before)
    return split_around_name(text)


def _format_rating(response: dict[str, Any]) -> str:
    return f"{quote_name(response['user'])} gives {quote_name(response['movie'])} {response['rating']}"


def _format_deletion(response: dict[str, Any]) -> str:
    return f"deleted the rating of {response['movie']} by {response['user']}, which was {response['rating']}"


def _format_average(response: dict[str, Any]) -> str:
    count = response["count"]
    if not count:
        return "nobody has rated it"
    return f"{response['average']} on average, from {count} {'rating' if count == 1 else 'ratings'}"
