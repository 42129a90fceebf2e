"""What the interactive clients print."""

import pytest

from analysis.clients.bookings import Agent
from analysis.clients.session import Session


def test_an_offer_that_is_sold_out_shows_it(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(Session, "ask", lambda *_, **__: {"offers": [{"id": "a", "left": 0, "hotel": None}]})
    Agent(Session("", "bookings")).rows("offers")
    assert capsys.readouterr().out == "id=a  left=0\n"
