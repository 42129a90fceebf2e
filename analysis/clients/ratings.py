"""The interactive `ratings` client."""

from functools import partial
from typing import Any
from urllib.parse import urlencode

import click

from analysis.clients.arguments import UnclearArgumentsError, quote_name, split_around_name
from analysis.clients.films import Film, choose_film, format_average, format_films, format_title
from analysis.clients.session import Command, InteractiveSession, print_response


class _RatingCommands:
    """The handlers of the commands. Each takes a film by its id or its title."""

    def __init__(self, session: InteractiveSession) -> None:
        self._session = session
        self._has_mentioned_generated = False

    def search(self, text: str = "") -> None:
        print_response(self._request_films(text, is_quiet=False), _format_results)

    def show_average(self, name: str) -> None:
        film = self._find_film(name)
        if film is None:
            raise UnclearArgumentsError(
                f"there is no film {quote_name(name)}; try search with a part of its title"
            )

        response = self._session.request("GET", "movies", film["movie"])
        print_response(response, lambda average: format_average({**film, **average}))

    def list_user_ratings(self, user: str) -> None:
        print_response(self._session.request("GET", "ratings", user, query="?titles"), _format_user_ratings)

    def call_rating(self, method: str, user: str, name: str, rating: str | None = None) -> None:
        try:
            body = None if rating is None else {"rating": float(rating)}
        except ValueError:
            raise UnclearArgumentsError(f"{rating!r} is not a number") from None

        known_film = self._find_film(name)
        film = known_film or {"movie": name}
        response = self._session.request(method, "ratings", user, film["movie"], body=body)

        if known_film is None and body is not None and not isinstance(response, str):
            click.echo(f"added {quote_name(name)} as a new film")
        print_response(response, partial(_format_deletion if method == "DELETE" else _format_rating, film))

    def _find_film(self, name: str) -> Film | None:
        """Return as `choose_film` does. If the search fails, the name is unclear too."""
        results = self._request_films(name, is_quiet=True)
        if isinstance(results, str):
            raise UnclearArgumentsError(results)
        return choose_film(name, results["movies"])

    def _request_films(self, text: str, *, is_quiet: bool) -> Any:
        query = urlencode({"search": text})
        results = self._session.request("GET", "movies", query=f"?{query}", is_quiet=is_quiet)

        if not isinstance(results, str) and results.get("generated") and not self._has_mentioned_generated:
            click.echo("The sample films start with generated ratings.", err=True)
            self._has_mentioned_generated = True
        return results


def run_client(url: str, own_user: str | None = None, **session_options: Any) -> bool:
    """Run the prompt against the load balancer at `url` until the user exits. Return as `run_prompt` does.

    With `own_user`, the commands act as that user and name none.
    """
    session = InteractiveSession(url, "ratings", **session_options)
    handlers = _RatingCommands(session)

    def rating_command(method: str, arguments: str, description: str) -> Command:
        handler = partial(handlers.call_rating, method)
        if own_user is None:
            arguments = f"USER {arguments}"
        else:
            handler = partial(handler, own_user)
        return f"{arguments:<17} {description}", (len(arguments.split()),), handler

    commands: dict[str, Command] = {
        "search": ("[WORDS]           find films; FILM is a title or an id", (0, 1), handlers.search),
        "average": ("FILM              the average of a film", (1,), handlers.show_average),
        "user": ("USER              all ratings of a user", (1,), handlers.list_user_ratings),
        "create": rating_command("POST", "FILM RATING", "rate a film"),
        "read": rating_command("GET", "FILM", "one rating"),
        "update": rating_command("PUT", "FILM RATING", "change a rating"),
        "delete": rating_command("DELETE", "FILM", "delete a rating"),
    }
    if own_user is not None:
        commands["mine"] = (
            "                  all your ratings",
            (0,),
            partial(handlers.list_user_ratings, own_user),
        )
        click.echo(f"You are user {quote_name(own_user)}.")

    return session.run_prompt(commands, partial(_split_arguments, names_user=own_user is None))


def _split_arguments(command: str, text: str, *, names_user: bool) -> list[str]:
    """Return the arguments of a command. The film is whatever stands between the user and the rating."""
    before = 1 if names_user else 0
    if command in ("create", "update"):
        return split_around_name(text, before=before, after=1)
    if command in ("read", "delete"):
        return split_around_name(text, before=before)
    return split_around_name(text)


def _format_results(results: dict[str, Any]) -> str:
    text = format_films(results["movies"]) or "no film matches"
    if omitted := results["count"] - len(results["movies"]):
        text += f"\n  and {omitted:,} more; add a word to narrow the search"
    return text


def _format_user_ratings(response: dict[str, Any]) -> str:
    return "\n".join(f"{format_title(row)}: {row['rating']}" for row in response["ratings"]) or "none"


def _format_rating(film: Film, response: dict[str, Any]) -> str:
    title = film.get("title") or film["movie"]
    return f"{quote_name(response['user'])} gives {quote_name(title)} {response['rating']}"


def _format_deletion(film: Film, response: dict[str, Any]) -> str:
    return f"deleted the rating of {format_title(film)} by {response['user']}, which was {response['rating']}"
