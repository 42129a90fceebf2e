"""The responses that an exercise requires follow from the faults of a run."""

import pytest

from analysis.simulation.clients import RequestOutcome, RequestRecord
from analysis.simulation.exercises.availability import check_availability
from analysis.simulation.options import parse_settings

SUCCEEDED, REFUSED, TIMED_OUT = ANY = tuple(RequestOutcome)


@pytest.mark.parametrize(
    ("need", "options", "accepted"),
    [
        ("majority", "", [SUCCEEDED]),
        ("majority", "--crash n1@0 --duplicate 0.5 --skew n2@0x1+50", [SUCCEEDED]),
        ("majority", "--crash n1@0 --crash n3@0", [REFUSED]),
        ("majority", "--partition n1,n3/n2@0", [REFUSED]),
        ("majority", "--partition n1,n3/n2@0 --partition n1/n2,n3@100", [SUCCEEDED]),
        ("majority", "--crash n1@0:900 --crash n3@0:900", [SUCCEEDED]),
        ("majority", "--crash n1@0:1100", ANY),
        ("majority", "--crash n1@2050", ANY),
        ("majority", "--crash n2@0", ANY),
        ("majority", "--pause n1@0", ANY),
        ("majority", "--late 0.1", ANY),
        ("majority", "--loss 0.1 --stable-from 1001", ANY),
        ("majority", "--loss 0.1 --stable-from 1000", [SUCCEEDED]),
        ("majority", "--patience 200", [SUCCEEDED, TIMED_OUT]),
        ("majority with n1", "--crash n1@0", [REFUSED]),
        ("undisturbed majority", "--crash n1@0", [SUCCEEDED]),
        ("undisturbed majority", "--crash n1@0:10", ANY),
        ("undisturbed majority", "--duplicate 0.1", ANY),
        ("all but one", "--crash n1@1999", [SUCCEEDED]),
        ("all but one", "--crash n1@2050", ANY),
        ("itself", "--partition n1/n2/n3@1990 --loss 0.5 --client-delay 1", [SUCCEEDED]),
        ("itself", "--crash n2@2010:2020", ANY),
    ],
)
def test_accepted_outcomes_of_a_request_to_n2(
    need: str, options: str, accepted: list[RequestOutcome]
) -> None:
    settings = parse_settings("any", f"--nodes 3 --patience 1000 {options}".split())

    def is_accepted(outcome: RequestOutcome) -> bool:
        requests = [RequestRecord("write", "n2", 2000, 2100, outcome)]
        return check_availability(
            requests, settings, settings.faults, {"write": need}, must_refuse=True
        ).holds

    assert list(filter(is_accepted, ANY)) == list(accepted)


@pytest.mark.parametrize(
    ("options", "ended", "holds"), [("", 2002, True), ("", 2003, False), ("--pause n2@1990:2002", 2003, True)]
)
def test_local_read_must_not_wait(options: str, ended: float, *, holds: bool) -> None:
    settings = parse_settings("any", f"--nodes 3 --client-delay 1 {options}".split())
    requests = [RequestRecord("read", "n2", 2000, ended, SUCCEEDED)]

    verdict = check_availability(requests, settings, settings.faults, {"read": "itself"}, must_refuse=False)

    assert verdict.holds is holds
