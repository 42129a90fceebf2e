"""A command asks about each kind of cost once, and sends its change with the answer."""

import click
import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.findings import Finding, Kind, to_notes
from loadbalancer.cli.errors import CommandError
from loadbalancer.cli.output import plan_notes
from loadbalancer.cli.output.consent import Consent
from loadbalancer.errors import ConflictError
from loadbalancer.platform.plan.checks.consent import require_consent

CAT = Finding(Kind.LEAVES_FILES, "shop", "cat.png would be deleted", cost="data")
DOG = Finding(Kind.LEAVES_FILES, "shop", "cat.png and dog.png would be deleted", cost="data")
WEB = Finding(Kind.LOSES_WEB_PROCESS, "shop", "the web process is removed", cost="web_process")
OTHER = Finding(Kind.LEAVES_FILES, "blog", "cat.png would be deleted", cost="data")
WARNING = Finding(Kind.WARNING, "shop", "a setting has no effect")


def run(monkeypatch, planned, later, answers, *, yes=False):
    """Make a change whose findings become `later` after the first plan. No `answers` mean no terminal."""
    monkeypatch.setattr(plan_notes, "has_terminal", lambda: answers is not None)
    monkeypatch.setattr(click, "confirm", lambda *_, **__: answers.pop(0))
    plans = iter([planned])

    def send(consent):
        try:
            require_consent(later, consent)
        except ConflictError as error:
            raise CommandError(str(error), code=error.code) from None
        return "done"

    return Consent(yes=yes).run(lambda: to_notes(next(plans, later)), send)


@pytest.mark.parametrize(
    ("planned", "later", "questions"),
    [
        ([WARNING], [WARNING], 0),
        ([CAT, WEB], [CAT, WEB], 1),
        ([CAT], [DOG], 1),
        ([CAT], [CAT, WEB], 2),
        ([CAT], [CAT, OTHER], 2),
        ([], [CAT], 1),
    ],
)
def test_only_a_new_item_is_asked_about(monkeypatch, planned, later, questions):
    answers = [True] * questions
    assert run(monkeypatch, planned, later, answers) == "done"
    assert not answers


@pytest.mark.parametrize("answers", [None, [False], [True, False]])
def test_no_answer_is_a_refusal(monkeypatch, answers):
    with pytest.raises(CommandError, match="--yes") as raised:
        run(monkeypatch, [CAT], [CAT, WEB], answers)
    assert raised.value.code is ErrorCode.CONFIRMATION_REQUIRED


def test_yes_also_accepts_what_appears_later(monkeypatch):
    assert run(monkeypatch, [CAT], [CAT, WEB, OTHER], None, yes=True) == "done"


def test_an_answer_about_many_services_fits_into_a_url(monkeypatch):
    monkeypatch.setattr(plan_notes, "has_terminal", lambda: True)
    monkeypatch.setattr(click, "confirm", lambda *_, **__: True)
    consent = Consent(yes=False)

    consent.ask(to_notes(Finding(Kind.LEAVES_FILES, f"shop{n}", "", cost="data") for n in range(1000)))
    assert consent.parameter == "data"


def test_an_answer_about_a_compose_worker_reaches_its_load_balancer(monkeypatch):
    monkeypatch.setattr(plan_notes, "has_terminal", lambda: True)
    monkeypatch.setattr(click, "confirm", lambda *_, **__: True)
    consent = Consent(yes=False)
    consent.ask(to_notes([CAT]))

    consent.carry_over(["web", "shop"], "site")
    consent.carry_over(["blog"], "other")
    assert consent.parameter == "shop:data,site:data"
