"""The services of one change finish together, or return together."""

import pytest

from loadbalancer.platform.plan.change_groups import GroupMember, MemberStage, decide, form_group

WWW = ("www.test", "")


def test_one_service_and_a_first_up_need_no_group() -> None:
    assert form_group("id", ["web"], [], is_first=False) is None
    assert form_group("id", ["web", "db"], [], is_first=True) is None


def test_unfinished_service_joins_the_next_group() -> None:
    group = form_group("id", ["web"], ["db"], is_first=False)
    assert group is not None
    assert group.services == ("web", "db")


@pytest.mark.parametrize("stage", MemberStage)
def test_complete_service_follows_the_other_one(stage: MemberStage) -> None:
    decision = decide({"web": GroupMember(MemberStage.COMPLETE), "db": GroupMember(stage)})["web"]

    assert decision.may_finish == (stage in (MemberStage.COMPLETE, MemberStage.DONE))
    assert bool(decision.failure) == (
        stage in (MemberStage.FAILED, MemberStage.RETURNED, MemberStage.ABORTED)
    )


def test_failure_names_the_service_that_has_caused_it() -> None:
    members = {"web": GroupMember(MemberStage.RETURNED), "db": GroupMember(MemberStage.FAILED)}
    assert "db" in str(decide(members)["web"].failure)


@pytest.mark.parametrize(
    ("stage", "may_switch"), [(MemberStage.WORKING, False), (MemberStage.PREPARED, True)]
)
def test_service_gives_up_a_route_only_to_a_prepared_one(stage: MemberStage, may_switch: bool) -> None:
    members = {"old": GroupMember(MemberStage.PREPARED, lost=[WWW]), "new": GroupMember(stage, gained=[WWW])}
    assert decide(members)["old"].may_switch is may_switch
