"""What the interactive clients print."""

import pytest
from click.testing import CliRunner

from analysis.clients import client
from analysis.clients.bookings import BookingMenu
from analysis.clients.session import InteractiveSession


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
    rating = {"user": "ann", "movie": "Up", "rating": 4.5}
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
