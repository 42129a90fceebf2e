"""HTTP API of the `ratings` service.

- `POST /ratings/USER/MOVIE` creates a rating (201), or responds with 409 if it exists.
- `PUT`, `GET` and `DELETE` on that path respond with 200 or 201, with 404 for a missing rating, or with 400
  for an invalid one.
- `GET /ratings/USER` lists a user's ratings.
- `GET /movies/MOVIE` returns a film's average rating.
- `GET /movies` lists and searches the films, with their titles and averages.
"""

import re
from functools import partial
from pathlib import Path
from typing import Any

from quart import Quart, Response, request

from server.ratings.catalog import FilmCatalog
from server.ratings.csv_import import to_half_stars
from server.ratings.film_database import has_generated_ratings, load_film_database
from server.ratings.value import DELETE, SET, Ratings
from server.rejection import RequestRejectedError, validate_text
from server.replicated.inspection import Inspector
from server.replicated.node import ReplicatedNode
from server.replicated.responses import json_response
from server.replicated.service import ReplicatedService
from server.replicated.sessions import CausalSessions
from server.replicated.settings import load_settings
from server.replicated.web import make_app, read_json_body

PAGE_PATH = Path(__file__).with_name("page.html")
LABEL_COOKIE = "ratings-label"
MAX_NAME_LENGTH = 100
MAX_SEARCH_LENGTH = 300
"""A title from a file may be longer than a name."""
DEFAULT_LISTED_FILMS, MAX_LISTED_FILMS = 20, 500


def create_app(server_id: str) -> Quart:
    """Create the app from environment variables, or raise `ServiceConfigError` if one is invalid."""
    settings = load_settings()
    value, catalog = load_film_database(settings)  # Loaded before health checks start.

    inspector = Inspector(("user", "movie"), _get_stars, partial(_render_update, catalog))
    service = ReplicatedService(server_id, settings, lambda: value, "ratings", inspector)
    app = make_app(service, PAGE_PATH)
    sessions = CausalSessions(app, service, LABEL_COOKIE)
    _add_update_routes(app, sessions, catalog)
    _add_query_routes(app, sessions, catalog)
    _add_search_route(app, sessions, catalog)
    return app


def _get_ratings(node: ReplicatedNode) -> Ratings:
    value = node.replica.value
    assert isinstance(value, Ratings)  # noqa: S101 - the service makes no other value
    return value


def _get_stars(node: ReplicatedNode, user: str, movie: str) -> float | None:
    half_stars = _get_ratings(node).get(user, movie)
    return None if half_stars is None else half_stars / 2


def _render_update(catalog: FilmCatalog, update: list[Any]) -> dict[str, Any]:
    kind, user, movie, half_stars, *_ = update
    rating = half_stars / 2 if kind == SET else None
    return {"user": user, "movie": movie, "title": catalog.titles.get(movie), "rating": rating}


def _validate_names(*names: str) -> None:
    for name in names:
        validate_text("the name of a user or a film", name, MAX_NAME_LENGTH)


def _current_rating(node: ReplicatedNode, user: str, movie: str) -> int | None:
    """Return a user's rating of a film in half stars, or None if there is none.

    The result includes updates that this replica has accepted but not yet applied.
    """
    current = _get_ratings(node).get(user, movie)
    for record in node.replica.waiting(node.id):
        if record.update[1:3] == [user, movie]:
            current = record.update[3] if record.update[0] == SET else None
    return current


def _build_update(
    node: ReplicatedNode, method: str, user: str, movie: str, rating: int | None, title: str
) -> list[Any]:
    """Return the update `[kind, user, movie, rating, method, previous rating]` for a request.

    The last two fields are used to build the response. A POST of an existing rating is rejected with 409, and
    a DELETE of a missing rating with 404. Their messages call the film by `title`.
    """
    current = _current_rating(node, user, movie)
    if method == "POST" and current is not None:
        raise RequestRejectedError(409, f"{user} has rated {title} already; update that rating instead")
    if method == "DELETE" and current is None:
        raise RequestRejectedError(404, f"{user} has not rated {title}")
    return [DELETE if method == "DELETE" else SET, user, movie, rating, method, current]


async def _read_rating() -> int:
    """Return the rating from the request body in half stars, or reject the request with 400."""
    body = await read_json_body()
    rating = to_half_stars(body.get("rating")) if isinstance(body, dict) else None
    if rating is None:
        raise RequestRejectedError(400, "a rating must be a number from 0.5 to 5.0 in steps of 0.5")
    return rating


def _render_rating(user: str, movie: str, rating: int) -> dict[str, Any]:
    return {"user": user, "movie": movie, "rating": rating / 2}


def _add_update_routes(app: Quart, sessions: CausalSessions, catalog: FilmCatalog) -> None:
    @app.route("/ratings/<user>/<movie>", methods=["POST", "PUT", "DELETE"])
    async def change(user: str, movie: str) -> Response:
        _validate_names(user, movie)
        method = request.method
        rating = None if method == "DELETE" else await _read_rating()
        title = catalog.titles.get(movie, movie)
        kind, *request_fields, previous = await sessions.update(
            f"{user} {movie}", lambda node: _build_update(node, method, user, movie, rating, title)
        )
        if request_fields != [user, movie, rating, method]:
            raise RequestRejectedError(422, "this Idempotency-Key belongs to another request")
        status = 201 if previous is None and kind == SET else 200
        return json_response(_render_rating(user, movie, previous if rating is None else rating), status)


def _add_query_routes(app: Quart, sessions: CausalSessions, catalog: FilmCatalog) -> None:
    @app.get("/ratings/<user>/<movie>")
    async def get_rating(user: str, movie: str) -> Response:
        _validate_names(user, movie)
        rating = _get_ratings(await sessions.caught_up_node()).get(user, movie)
        if rating is None:
            raise RequestRejectedError(404, f"{user} has not rated {catalog.titles.get(movie, movie)}")
        return json_response(_render_rating(user, movie, rating))

    @app.get("/ratings/<user>")
    async def list_user_ratings(user: str) -> Response:
        _validate_names(user)
        ratings = _get_ratings(await sessions.caught_up_node()).of_user(user)

        rows: list[dict[str, Any]] = [{"movie": movie, "rating": rating / 2} for movie, rating in ratings]
        if "titles" in request.args:
            rows = [row | {"title": catalog.titles.get(row["movie"])} for row in rows]
        return json_response({"ratings": rows})

    @app.get("/movies/<movie>")
    async def get_movie_average(movie: str) -> Response:
        _validate_names(movie)
        return json_response(_render_average(_get_ratings(await sessions.caught_up_node()), movie))


def _render_average(ratings: Ratings, movie: str) -> dict[str, Any]:
    total, count = ratings.of_movie(movie)
    average = round(total / 2 / count, 4) if count else None
    return {"movie": movie, "average": average, "count": count}


def _read_limit() -> int:
    text = request.args.get("limit", str(DEFAULT_LISTED_FILMS))
    if not (re.fullmatch(r"[0-9]{1,3}", text) and 1 <= int(text) <= MAX_LISTED_FILMS):
        raise RequestRejectedError(400, f"limit must be a number from 1 to {MAX_LISTED_FILMS}")
    return int(text)


def _add_search_route(app: Quart, sessions: CausalSessions, catalog: FilmCatalog) -> None:
    @app.get("/movies")
    async def search_movies() -> Response:
        text, user, rated_by = (request.args.get(name, "") for name in ("search", "user", "rated_by"))
        _validate_names(user, rated_by)
        validate_text("a search", text, MAX_SEARCH_LENGTH)
        limit = _read_limit()
        node = await sessions.caught_up_node()
        ratings = _get_ratings(node)

        if rated_by:
            movies = catalog.search(text, (movie for movie, _ in ratings.of_user(rated_by)))
            count = len(movies)
        else:
            movies, count = catalog.search_all(text, ratings.count_by_movie(), limit)

        rows = []
        for movie in movies[:limit]:
            row = _render_average(ratings, movie)
            row["title"] = catalog.titles.get(movie)
            row["rating"] = _get_stars(node, user, movie)
            row["match"] = catalog.classify_result(text, movie).name.lower()
            rows.append(row)

        return json_response({"movies": rows, "count": count, "generated": has_generated_ratings(ratings)})
