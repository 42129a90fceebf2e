"""What the interactive clients print."""

import io
import json
from urllib.parse import parse_qs
from urllib.response import addinfourl

import pytest
from click.testing import CliRunner

from analysis.clients import client
from analysis.clients.bookings import BookingMenu
from analysis.clients.session import InteractiveSession, describe_source


def test_shows_sold_out_offer(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr(
        InteractiveSession, "request", lambda *_, **__: {"offers": [{"id": "a", "left": 0, "hotel": None}]}
    )
    BookingMenu(InteractiveSession("", "bookings")).list_rows("offers")
    assert capsys.readouterr().out == "id=a  left=0\n"


def test_likes_commands_default_to_the_previous_topic(monkeypatch: pytest.MonkeyPatch) -> None:
    requests = []

    def request(_: InteractiveSession, method: str, *path: str) -> object:
        requests.append((method, path[-1]))
        return {"topic": path[-1], "likes": 1}

    monkeypatch.setattr(InteractiveSession, "request", request)
    assert CliRunner().invoke(client, ["likes"], input="like\nlike dogs\nunlike\nshow\nexit\n").exit_code == 0
    assert requests[1:] == [("POST", "cats"), ("POST", "dogs"), ("DELETE", "dogs"), ("GET", "dogs")]


@pytest.mark.wording
def test_ratings_says_that_it_has_deleted(monkeypatch: pytest.MonkeyPatch) -> None:
    rating = {"user": "ann", "movie": "Up", "rating": 4.5, "movies": []}
    monkeypatch.setattr(InteractiveSession, "request", lambda *_, **__: rating)
    output = CliRunner().invoke(client, ["ratings"], input="create ann Up 4.5\ndelete ann Up\nexit\n").output

    _, created, deleted, _ = output.split("ratings> ")
    assert ("deleted" in created, "deleted" in deleted) == (False, True)


@pytest.mark.parametrize("service", ["likes", "ratings", "bookings"])
def test_help_repeats_the_commands(monkeypatch: pytest.MonkeyPatch, service: str) -> None:
    monkeypatch.setattr(InteractiveSession, "request", lambda *_: "greeting")
    output = CliRunner().invoke(client, [service], input="help\nexit\n").output
    at_start, after_help, _ = output.split(f"{service}> ")
    assert after_help.removeprefix("help") == at_start.removeprefix("greeting")


@pytest.mark.parametrize(
    ("script", "exit_code"),
    [
        ("# Set up\n\nlike dogs\nhelp\n", 0),
        ("like refused\nlike dogs\n", 1),
        ("lik dogs\nexit\n", 1),
        ("like dogs -1\n", 1),
    ],
)
def test_script_runs_to_its_end_and_fails_if_a_command_has(monkeypatch, script, exit_code):
    def respond(request):
        message = "no" if "refused" in request.full_url else {"topic": "dogs", "likes": 1}
        body = io.BytesIO(json.dumps({"message": message}).encode())
        return addinfourl(body, {}, request.full_url, 400 if message == "no" else 200)

    monkeypatch.setattr("analysis.clients.session._open", respond)
    result = CliRunner().invoke(client, ["likes"], input=script, catch_exceptions=False)

    assert result.exit_code == exit_code
    assert ("dogs: 1" in result.output) == ("like dogs\n" in script)


def record_requests(monkeypatch, service, line, *options):
    """Type a line into a client. Return the names in each request's path, and the client's output."""
    paths = []

    def request(_, method, *path, body=None, query="", is_quiet=False):
        if path == ("movies",):
            return {"movies": [{"movie": parse_qs(query)["?search"][0]}]}

        paths.append((*path[1:], *(body or {}).values()))
        return {"topic": "", "likes": 1} if service == "likes" else "done"

    monkeypatch.setattr(InteractiveSession, "request", request)
    result = CliRunner().invoke(client, [service, *options], input=f"{line}\nexit\n")
    assert result.exit_code == (0 if paths[1:] else 1)
    return paths[1:], result.output


@pytest.mark.parametrize(
    ("line", "topics"),
    [
        ("like Star Wars", ["Star Wars"]),
        ('like "New York"', ["New York"]),
        ("like 'New York' 2", ["New York"] * 2),
        ("like Rock 'n' Roll ", ["Rock 'n' Roll"]),
        ('like "Weird Al" Yankovic', ['"Weird Al" Yankovic']),
        ('like "Apollo 13"', ["Apollo 13"]),
        ("unlike Apollo 13", ["Apollo 13"]),
        ("like cats 3", ["cats"] * 3),
        *((f"like {word}", [word]) for word in ("1984", "it's", "'til", '12"', "#tag", "AC/DC", r"C:\x")),
    ],
)
def test_likes_reads_ordinary_names(monkeypatch, line, topics):
    assert record_requests(monkeypatch, "likes", line)[0] == [(topic,) for topic in topics]


@pytest.mark.parametrize("line", ["like Blade Runner 2049", "like cats -1", 'like "New York'])
def test_unclear_line_sends_nothing(monkeypatch, line):
    paths, output = record_requests(monkeypatch, "likes", line)
    assert paths == []
    assert output.count('"') >= 2, "the message shows a name in quotes"


@pytest.mark.parametrize(
    ("line", "paths"),
    [
        ("create 1 31 4.5", [("1", "31", 4.5)]),
        ("create ann Toy Story 2 4", [("ann", "Toy Story 2", 4)]),
        ('update "Ann Lee" Singin\' in the Rain 5', [("Ann Lee", "Singin' in the Rain", 5)]),
        ('delete O\'Brien "Toy Story"', [("O'Brien", "Toy Story")]),
        ("average Toy Story", [("Toy Story",)]),
        ("user Ann Lee", [("Ann Lee",)]),
        ("create ann Toy Story", []),
        ("create ann 4", []),
        ("create", []),
    ],
)
def test_ratings_reads_ordinary_names(monkeypatch, line, paths):
    assert record_requests(monkeypatch, "ratings", line)[0] == paths


@pytest.mark.parametrize(
    ("line", "path"),
    [
        ("create Toy Story 2 4", ("42", "Toy Story 2", 4)),
        ("delete Toy Story", ("42", "Toy Story")),
        ("mine", ("42",)),
        ("user 7", ("7",)),
    ],
)
def test_ratings_acts_as_the_given_user(monkeypatch, line, path):
    assert record_requests(monkeypatch, "ratings", line, "--user", "42")[0] == [path]


@pytest.mark.wording
@pytest.mark.parametrize(
    ("status", "headers", "text"),
    [
        (200, {"X-Causal-Label": "a~0f:12|b-2~1e:3@mac"}, "a, timestamp {a:12 b-2:3}"),
        (404, {"X-Causal-Label": ""}, "a, timestamp {}"),
        (503, {"X-Causal-Label": "b~1e:3@mac"}, "a refused"),
        (200, {"X-Cache": "hit"}, "a, cache hit"),
    ],
)
def test_source_of_a_response(status, headers, text):
    assert describe_source("a", status, headers) == text


@pytest.mark.wording
@pytest.mark.parametrize(("count", "text"), [(1, "from 1 rating\n"), (2, "from 2 ratings\n")])
def test_average_names_the_number_of_ratings(monkeypatch, count, text):
    response = {"average": 2.5, "count": count, "movies": [{"movie": "Up"}]}
    monkeypatch.setattr(InteractiveSession, "request", lambda *_, **__: response)
    assert f"2.5 on average, {text}" in CliRunner().invoke(client, ["ratings"], input="average Up\n").output
