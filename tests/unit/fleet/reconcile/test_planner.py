"""The actions that the reconciler plans for a set of replicas.

An instance is written as `PHASE VERSION`, followed by its `TRAITS`. An action is written as `KIND REPLICA`,
and `S2a` is the oldest instance of the second replica.
"""

from dataclasses import replace
from functools import partial

import pytest

from loadbalancer.config.container_template import ContainerTemplate
from loadbalancer.config.service_spec import WEB, ProcessSpec, ServiceSpec, ServiceVersion
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.inspector import InstanceInspector, empty_output
from loadbalancer.fleet.model.instance import Instance, InstancePhase
from loadbalancer.fleet.model.replica import MembershipState, Replica
from loadbalancer.fleet.reconcile.planner import (
    ALL_FAILING_REASON,
    BUSY_REASON,
    FAIL_OPEN_REASON,
    LAST_COPY_REASON,
    LAST_REPLICA_REASON,
    MAX_CONCURRENT_STARTS,
    UNREACHABLE_REASON,
    ActionKind,
    plan_actions,
    plan_quiescing,
)
from loadbalancer.fleet.rules.health.busy_detection import ProbeHistory
from loadbalancer.fleet.rules.health.request_outcomes import RequestOutcomes
from loadbalancer.fleet.rules.health.shared_outage import OutageRecord
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode
from loadbalancer.fleet.rules.timing import PoolTiming
from tests.support.assertions import assert_mentions, get_reason_code
from tests.support.fleet.fakes import run

TIMING = PoolTiming(stand_in=10, response=77)

PLAIN = ServiceSpec(
    image="shop", start_timeout=30, processes=(ProcessSpec(name="mail"), ProcessSpec(name="sms"))
)
STOP_FIRST = PLAIN.model_copy(update={"update_order": "stop-first"})
VOLUME = PLAIN.model_copy(update={"volumes": ("data:/data",)})
COMPOSE = ServiceSpec(container_template=ContainerTemplate(image="shop", image_id="sha256:" + "0" * 64))
EXTERNAL = ServiceSpec(upstream=("http://127.0.0.1:1",))

JOINING, LEAVING, STAYING = MembershipState.JOINING, MembershipState.LEAVING, MembershipState.STAYING

TIMEOUTS = ProbeHistory(3, timed_out=True, reason=Reason("no heartbeat", ReasonCode.HEALTH_CHECK_TIMEOUT))
HISTORIES = {
    "late": replace(TIMEOUTS, missed=2, idle=True),
    "hung": replace(TIMEOUTS, idle=True),
    "blocked": TIMEOUTS,
    "cut-off": replace(TIMEOUTS, unreachable=True),
    "erring": ProbeHistory(3, reason=Reason("status 500", ReasonCode.HEALTH_CHECK_BAD_STATUS)),
    "refusing": ProbeHistory(3, reason=Reason("refused", ReasonCode.HEALTH_CHECK_REFUSED)),
}
"""The traits that stand for missed heartbeats, on which the reconciler has not acted yet."""


def mark_busy(instance):
    instance.count_missed_heartbeat(TIMEOUTS, refused=False)
    instance.mark_busy()


def expire_readiness(instance):
    instance.health.record_outage(OutageRecord(0, RequestOutcomes()))
    instance.expire_readiness(Reason("status 503", ReasonCode.HEALTH_CHECK_BAD_STATUS))


TRAITS = {
    "busy": mark_busy,
    "unready": expire_readiness,
    "unreachable": lambda instance: instance.mark_unreachable("no route"),
    "dead": lambda instance: setattr(instance, "failure", BackendError("killed by SIGKILL")),
    "deferred": lambda instance: instance.defer_replacement(ALL_FAILING_REASON),
    "useless": lambda instance: instance.health.record_outage(OutageRecord(0, RequestOutcomes(), 150)),
    "working": lambda instance: instance.upstream.work.reported.update(proxy=0.0),
    "streaming": lambda instance: instance.upstream.add_in_flight(1),
    "uncreated": lambda instance: instance.mark_started("", "", 0),
    "responding": lambda instance: instance.mark_responded(),
    "with-volume": lambda instance: instance.attach(
        InstanceInspector(empty_output, anonymous_volumes=["/d"])
    ),
}

DEFERRALS = {
    ALL_FAILING_REASON: "all failing",
    BUSY_REASON: "busy",
    FAIL_OPEN_REASON: "fail-open",
    LAST_COPY_REASON: "last copy",
    LAST_REPLICA_REASON: "last replica",
    UNREACHABLE_REASON: "unreachable",
}


def make_replica(number, instances, *, wants=1, spec=PLAIN, old_spec=None, process=WEB, **fields):
    """Return a replica that should run version `wants`. Its instances of other versions have `old_spec`."""
    identity = ReplicaIdentity(f"S{number}", number, process)
    made = Replica(identity, ServiceVersion(number=wants, spec=spec), **fields)

    for text in instances:
        phase, version_number, *traits = text.split()
        own_spec = spec if int(version_number) == wants else old_spec or spec
        version = ServiceVersion(number=int(version_number), spec=own_spec).for_process(process)

        instance = Instance(identity, version, id="id")
        if phase in ("serving", "aside"):
            instance.start_serving(0.0)
        instance.phase = InstancePhase(phase)

        for trait in traits:
            if trait in HISTORIES:
                instance.count_missed_heartbeat(HISTORIES[trait], refused=False)
            else:
                TRAITS[trait](instance)
        made.adopt_instance(instance)
    return made


def replica(*instances, **options):
    """Describe a replica for `make_replica`, which needs an event loop."""
    return partial(make_replica, instances=instances, **options)


HEALTHY, HUNG, BUSY = replica("serving 1"), replica("serving 1 hung"), replica("serving 1 busy")
ERRING, UNREACHABLE = replica("serving 1 erring"), replica("serving 1 unreachable")
DOWN = replica(down_count=1, next_start_at=99.0)

stop_first = partial(replica, spec=STOP_FIRST)
worker = partial(replica, process="mail")


def make_replicas(descriptions):
    return [make(number) for number, make in enumerate(descriptions, 1)]


def plan(*descriptions, now=10.0, **options):
    """Return the actions at the time `now`. Every instance has passed its last heartbeat at 0."""
    return plan_actions(make_replicas(descriptions), now, TIMING, **options)


def summarize(actions):
    summaries = []
    for action in actions:
        assert action.reason
        letter = "abc"[action.replica.instances.index(action.instance)] if action.instance else ""
        cause = f" ({DEFERRALS[action.reason]})" if action.kind is ActionKind.DEFER else ""
        summaries.append(f"{action.kind} {action.replica.hostname}{letter}{cause}")
    return ", ".join(summaries)


def case(name, descriptions, expected, **options):
    return pytest.param(descriptions, options, expected, id=name)


def cases(*rows):
    return pytest.mark.parametrize(("descriptions", "options", "expected"), rows)


def check_plan(descriptions, options, expected):
    async def main():
        assert summarize(plan(*descriptions, **options)) == expected

    run(main())


@cases(
    case("converged", [HEALTHY, replica("starting 1"), replica("serving 1", "ending 1")], ""),
    case("no instance", [replica()], "start S1"),
    case("dead", [replica("serving 1 dead")], "evict S1a"),
    case("dead one still stops", [replica("ending 1 dead")], "start S1"),
    case("in its backoff", [DOWN], "", now=98.9),
    case("after its backoff", [DOWN], "start S1", now=99.0),
    case("outdated", [replica("serving 1", wants=2)], "start S1"),
    case("restart", [replica("serving 1", generation=1)], "start S1"),
    case("successor starts", [replica("serving 1", "starting 2", wants=2)], ""),
    case("successor is ready", [replica("serving 1", "ready 2", wants=2)], "promote S1b"),
    case("unwanted successor", [replica("serving 1", "starting 2")], "end S1b"),
    case("joining", [replica(membership=JOINING)], "start S1"),
    case("ready before its add has ended", [replica("ready 1", membership=JOINING)], ""),
    case("failed to join", [replica(membership=JOINING, down_count=1)], ""),
    case("replicas that are down go first", [replica("serving 1", wants=2), replica()], "start S2, start S1"),
)
def test_each_replica_gets_one_instance_of_its_version(descriptions, options, expected):
    check_plan(descriptions, options, expected)


@cases(
    case("deployment", [stop_first("serving 1", wants=2)], "stop-first S1a"),
    case("restart", [stop_first("serving 1", generation=1)], "stop-first S1a"),
    case("only the new version", [stop_first("serving 1", wants=2, old_spec=PLAIN)], "stop-first S1a"),
    case("only the old version", [replica("serving 1", wants=2, old_spec=STOP_FIRST)], "stop-first S1a"),
    case("old one still stops", [stop_first("ending 1", wants=2)], ""),
    case("failed one still stops", [stop_first("ending 1 dead", down_count=1)], ""),
    case("old one is gone", [stop_first(wants=2, is_in_gap=True)], "start S1"),
    case("new one is ready", [stop_first("ready 2", wants=2)], "promote S1a"),
    case("rollback during the start", [stop_first("starting 2")], "end S1a"),
    case("busy", [stop_first("serving 1 busy"), HEALTHY], ""),
    case("unreachable", [stop_first("serving 1 unreachable"), HEALTHY], ""),
    case("no reserve", [stop_first("reserve 1", wants=2)], "end S1a", reserve_version=1),
    case("single replica with persist", [replica("serving 1", wants=2)], "stop-first S1a", persist=["data/"]),
    case("single worker with a volume", [worker("serving 1", wants=2, spec=VOLUME)], "stop-first S1a"),
    case("worker may overlap", [worker("serving 1", wants=2, spec=VOLUME)], "start S1", start_first=["mail"]),
)
def test_stop_first_never_runs_two_instances(descriptions, options, expected):
    check_plan(descriptions, options, expected)


LEAVING_WEB = replica("ending 1", membership=LEAVING)
LEAVING_WRITER = stop_first("ending 1", membership=LEAVING)
RENAMED = STOP_FIRST.model_copy(update={"processes": (ProcessSpec(name="post"),)})
RENAMED_START_FIRST = RENAMED.model_copy(update={"update_order": "start-first"})


@cases(
    case("both stop first", [LEAVING_WRITER, stop_first()], ""),
    case("the old one stops first", [LEAVING_WRITER, replica()], ""),
    case("the new one stops first", [LEAVING_WEB, stop_first()], ""),
    case("neither stops first", [LEAVING_WEB, replica()], "start S2"),
    case("volume of the image", [worker("ending 1 with-volume", membership=LEAVING), worker()], ""),
    case("the old one has stopped", [stop_first(membership=LEAVING), stop_first()], "remove S1, start S2"),
    case("a member is replaced", [stop_first("ending 1"), stop_first()], "start S2"),
    case("another process type", [LEAVING_WRITER, stop_first(process="mail")], "start S2"),
    case(
        "renamed process type",
        [worker("ending 1", spec=STOP_FIRST, membership=LEAVING), replica(spec=RENAMED, process="post")],
        "",
    ),
    case(
        "removed type that may overlap",
        [worker("ending 1", membership=LEAVING), replica(spec=RENAMED, process="post")],
        "start S2",
    ),
    case(
        "added type that may overlap",
        [
            worker("ending 1", spec=STOP_FIRST, membership=LEAVING),
            replica(spec=RENAMED_START_FIRST, process="post"),
        ],
        "start S2",
    ),
    case("not new: crashed", [LEAVING_WRITER, stop_first(down_count=1)], "start S2"),
    case("not new: stopped first", [LEAVING_WRITER, stop_first(is_in_gap=True)], "start S2"),
    case("not new: running", [LEAVING_WRITER, stop_first("ready 1")], "promote S2a"),
)
def test_new_replica_waits_for_a_leaving_one_that_may_hold_its_lock(descriptions, options, expected):
    check_plan(descriptions, options, expected)


compose = partial(replica, spec=COMPOSE)


@cases(
    case("restart", [compose("serving 1", generation=1)], "stop-first S1a"),
    case("deployment", [compose("serving 1", wants=2)], "start S1"),
    case("deployment during a restart", [compose("serving 1", wants=2, generation=1)], "start S1"),
    case("busy", [compose("serving 1 busy"), HEALTHY], "start S1"),
    case("the container still stops", [compose("ending 1")], ""),
    case("one of two containers still stops", [compose("serving 2", "ending 1")], ""),
    case("another version still stops", [compose("ending 1", wants=2)], "start S1"),
)
def test_compose_container_stops_before_it_is_reused(descriptions, options, expected):
    check_plan(descriptions, options, expected)


@cases(
    case("kept", [replica("reserve 1", "serving 2", wants=2)], "", reserve_version=1),
    case("restored", [replica("reserve 1", "serving 2")], "promote S1a", reserve_version=1),
    case("dead", [replica("reserve 1 dead", "serving 2")], "end S1a", reserve_version=1),
    case("released", [replica("reserve 1", "serving 2", wants=2)], "end S1a"),
    case("its replica leaves", [replica("reserve 1", membership=LEAVING)], "end S1a", reserve_version=1),
)
def test_reserve_instance_runs_only_while_a_rollback_can_use_it(descriptions, options, expected):
    check_plan(descriptions, options, expected)


staying = partial(replica, membership=STAYING)


@cases(
    case("leaving", [replica("serving 1", "starting 2", membership=LEAVING)], "end S1a, end S1b"),
    case("leaving, still stops", [LEAVING_WEB], ""),
    case("leaving, has stopped", [replica(membership=LEAVING)], "remove S1"),
    case("serving", [staying("serving 1")], "remove S1"),
    case("starting", [staying("starting 1")], "remove S1"),
    case("not created", [staying("starting 1 uncreated")], "end S1a"),
    case("dead", [staying("serving 1 dead", "starting 2")], "end S1a"),
    case("with a successor", [staying("serving 1", "starting 2")], "end S1b"),
    case("with a busy original", [staying("aside 1 busy", "serving 1")], "end S1a"),
    case("with an unreachable original", [staying("aside 1 unreachable", "serving 1")], "remove S1"),
    case("still stops", [staying("serving 1", "ending 1")], ""),
)
def test_removal_stops_all_instances_but_those_for_the_next_load_balancer(descriptions, options, expected):
    check_plan(descriptions, options, expected)


BUSY_WITH_REPLACEMENT = replica("serving 1 busy", "starting 1")


@cases(
    case("blocked by a request", [replica("serving 1 blocked"), HEALTHY], "spare S1a (busy)"),
    case("not for long", [BUSY, HEALTHY], "", now=9.9),
    case("for long", [BUSY, HEALTHY], "start S1"),
    case("merely late", [replica("serving 1 late"), HEALTHY], ""),
    case("deferred for another reason", [replica("serving 1 busy deferred"), HEALTHY], ""),
    case("all are busy", [BUSY, BUSY], "start S1"),
    case("the only replica", [BUSY], ""),
    case("all are busy, with sessions", [BUSY, BUSY], "", is_sticky=True),
    case("all are busy, with replicated state", [BUSY, BUSY], "", copies_state=True),
    case("all are busy, with anonymous volumes", [replica("serving 1 busy with-volume")] * 2, ""),
    case("one is busy, with sessions", [BUSY, HEALTHY], "start S1", is_sticky=True),
    case("all have become busy", [replica("serving 1 busy", "ready 1"), BUSY], "promote S1b", is_sticky=True),
    case("one at a time", [BUSY, BUSY, HEALTHY], "start S1"),
    case("beside one that is down", [DOWN, BUSY, HEALTHY], "start S2"),
    case("beside one that stops first", [stop_first("serving 1 busy"), BUSY, HEALTHY], "start S2"),
    case("beside one with a successor", [replica("serving 1 busy", "starting 2", wants=2), BUSY], "start S2"),
    case("another has its replacement", [BUSY, BUSY_WITH_REPLACEMENT, HEALTHY], ""),
    case("another's replacement serves", [BUSY, replica("aside 1 busy", "serving 1")], ""),
    case("another's replacement streams", [BUSY, replica("serving 1", "aside 1 streaming")], "start S1"),
    case("replacement is ready", [replica("serving 1 busy", "ready 1"), BUSY], "promote S1b"),
    case("replacement is busy too", [replica("aside 1 busy", "serving 1 busy"), HEALTHY], ""),
    case("earlier replacement is busy", [replica("serving 1 busy", "aside 1 busy"), HEALTHY], ""),
)
def test_one_busy_instance_at_a_time_gets_a_temporary_replacement(descriptions, options, expected):
    check_plan(descriptions, options, expected)


@cases(
    case("cut off", [replica("serving 1 cut-off"), HEALTHY], "spare S1a (unreachable)"),
    case("all at once", [UNREACHABLE, UNREACHABLE], "start S1, start S2", now=0.0),
    case("volume", [replica("serving 1 unreachable", spec=VOLUME)], ""),
    case("the others have its state", [UNREACHABLE, HEALTHY], "start S1", copies_state=True),
    case(
        "the others are deployed",
        [UNREACHABLE, replica("serving 1", "ending 2")],
        "start S1",
        copies_state=True,
    ),
    case("another copy is down", [UNREACHABLE, DOWN], "", copies_state=True),
    case(
        "another copy is late",
        [UNREACHABLE, replica("serving 1 late"), replica("serving 1", "ending 2")],
        "",
        copies_state=True,
    ),
)
def test_unreachable_instance_is_replaced_at_once_unless_data_would_suffer(descriptions, options, expected):
    check_plan(descriptions, options, expected)


@cases(
    case("original responds", [replica("aside 1", "serving 1")], "promote S1a"),
    case("original is still busy", [replica("aside 1 busy", "serving 1")], ""),
    case("original is hung", [replica("aside 1 hung", "serving 1 late"), DOWN], "evict S1a"),
    case("original has lost its state", [replica("aside 1", "serving 1")], "end S1a", copies_state=True),
    case("original is outdated", [replica("aside 1", "serving 2", wants=2)], "end S1a"),
    case("replacement is idle", [replica("serving 1", "aside 1")], "end S1b"),
    case("replacement has a request", [replica("serving 1", "aside 1 working")], ""),
    case("replacement has a stream", [replica("serving 1", "aside 1 streaming")], ""),
    case("outdated stream", [replica("aside 1 streaming", "serving 2", wants=2)], "end S1a"),
    case("original is busy again", [replica("serving 1 busy", "aside 1")], "promote S1b"),
    case("original is unreachable again", [replica("serving 1 unreachable", "aside 1")], "promote S1b"),
    case("stale copy", [replica("serving 1 busy", "aside 1")], "end S1b", copies_state=True),
    case("outdated and busy", [replica("aside 1 busy", "serving 2", wants=2)], ""),
    case("outdated and unreachable", [replica("aside 1 unreachable", "serving 2", wants=2)], "end S1a"),
    case(
        "rollback is possible", [replica("aside 1 unreachable", "serving 2", wants=2)], "", rollback_version=1
    ),
    case("current and unreachable", [replica("aside 1 unreachable", "serving 1")], ""),
    case("deployment has yet to replace", [replica("aside 1 unreachable", "serving 1", wants=2)], "start S1"),
    case("nothing else serves", [replica("aside 1 unreachable", wants=2)], "start S1"),
)
def test_sidelined_instance_returns_or_finishes_its_work(descriptions, options, expected):
    check_plan(descriptions, options, expected)


@cases(
    case("below the limit", [replica("serving 1 late"), HEALTHY], ""),
    case("beside a healthy one", [HUNG, HUNG, HEALTHY], "evict S1a, evict S2a"),
    case("beside a deployed one", [HUNG, HUNG, replica("serving 1", "ending 2")], "evict S1a, evict S2a"),
    case("unready for too long", [replica("serving 1 unready"), HEALTHY], "evict S1a"),
    case("all fail", [HUNG, HUNG, HUNG], "evict S1a, spare S2a (all failing), spare S3a (all failing)"),
    case("all refuse", [replica("serving 1 refusing")] * 2, "evict S1a, spare S2a (all failing)"),
    case("workers prove nothing", [HUNG, HUNG, worker("serving 1")], "evict S1a, spare S2a (all failing)"),
    case("nor do starting workers", [HUNG, worker("starting 1")], "evict S1a"),
    case("nor do leaving replicas", [HUNG, LEAVING_WEB], "evict S1a"),
    case("one is being replaced", [DOWN, HUNG], "spare S2a (all failing)"),
    case("no heartbeat since the deferral", [replica("serving 1 hung deferred"), HEALTHY], ""),
    case("has served nobody for long", [DOWN, replica("serving 1 hung useless")], "evict S2a"),
    case("last one refuses", [DOWN, replica("serving 1 refusing")], "evict S2a"),
)
def test_only_one_replica_is_replaced_while_all_fail_heartbeats(descriptions, options, expected):
    check_plan(descriptions, options, expected)


external = partial(replica, spec=EXTERNAL)


@cases(
    case("sole replica", [ERRING], "spare S1a (last replica)"),
    case("sole replica, option off", [ERRING], "evict S1a", fail_open=False),
    case("sole replica is hung", [HUNG], "evict S1a"),
    case("has served nobody for long", [replica("serving 1 erring useless")], "evict S1a", copies_state=True),
    case("version being deployed", [replica("serving 2 erring", wants=2)], "evict S1a", rollback_version=1),
    case("version being replaced", [ERRING], "spare S1a (last replica)", rollback_version=1),
    case("beside a healthy one", [ERRING, HEALTHY], "evict S1a"),
    case("two replicas", [ERRING, ERRING], "evict S1a, spare S2a (all failing)"),
    case("servers", [external("serving 1 erring")] * 2, "spare S1a (fail-open), spare S2a (fail-open)"),
    case("server, option off", [external("serving 1 erring")], "evict S1a", fail_open=False),
    case("server is hung", [external("serving 1 hung")], "evict S1a"),
    case("server beside a healthy one", [external("serving 1 erring"), external("serving 1")], "evict S1a"),
)
def test_fail_open_keeps_the_last_ones_that_respond(descriptions, options, expected):
    check_plan(descriptions, {"fail_open": True, **options}, expected)


@cases(
    case("two hang", [HUNG, HUNG, HEALTHY], "evict S1a, spare S2a (last copy)"),
    case("within the start timeout", [DOWN, HUNG, HEALTHY], "spare S2a (last copy)", now=29.9),
    case("after the start timeout", [DOWN, HUNG, HEALTHY], "evict S2a", now=30.0),
    case("unready", [DOWN, replica("serving 1 unready"), HEALTHY], "evict S2a"),
    case("an add has failed", [replica(membership=JOINING, down_count=1), HUNG, HEALTHY], "evict S2a"),
    case("all fail for long", [DOWN, replica("serving 1 hung useless")], "spare S2a (all failing)", now=90),
)
def test_replicas_with_replicated_state_are_replaced_one_at_a_time(descriptions, options, expected):
    check_plan(descriptions, {"copies_state": True, **options}, expected)


def fill_slots(instance, *, free=0, **options):
    return [replica(instance, **options)] * (MAX_CONCURRENT_STARTS - free)


CRASHED = replica(down_count=1)


@cases(
    case("one slot", [replica(), replica(), *fill_slots("starting 1", free=1)], "start S1"),
    case("no slot for a successor", [replica("serving 1", wants=2), *fill_slots("starting 1")], ""),
    case("the others have booted", [replica(), *fill_slots("starting 1 responding")], "start S1"),
    case("crashed, the others boot", [CRASHED, *fill_slots("starting 1")], "start S1"),
    case("crashed, the others are being created", [CRASHED, *fill_slots("starting 1 uncreated")], "start S1"),
    case("crashed, other repairs boot", [CRASHED, *fill_slots("starting 1", down_count=1)], "start S1"),
    case(
        "crashed, one slot",
        [CRASHED, CRASHED, *fill_slots("starting 1 uncreated", free=1, down_count=1)],
        "start S1",
    ),
    case("a promotion needs no slot", [replica("ready 1"), *fill_slots("starting 1")], "promote S1a"),
    case("a removal needs no slot", [replica(membership=LEAVING), *fill_slots("starting 1")], "remove S1"),
)
def test_concurrent_starts_are_limited(descriptions, options, expected):
    check_plan(descriptions, options, expected)


@pytest.mark.virtual_time
async def test_quiescing_stops_every_instance_and_still_removes_replicas():
    pool = [
        replica("reserve 1", "serving 2", "ending 2"),
        replica("starting 1"),
        replica(membership=LEAVING),
    ]
    assert summarize(plan_quiescing(make_replicas(pool))) == "end S1a, stop-first S1b, end S2a, remove S3"


@pytest.mark.virtual_time
async def test_action_is_logged_with_its_reason():
    (action,) = plan(replica("serving 1 dead"))
    assert action.reason == "killed by SIGKILL"
    assert_mentions(str(action), ActionKind.FAIL, "S1", "killed by SIGKILL")

    (action,) = plan(HUNG)
    assert get_reason_code(action.reason) is ReasonCode.HEALTH_CHECK_TIMEOUT
    assert_mentions(action.reason, "3", "no heartbeat")


@pytest.mark.virtual_time
async def test_only_an_instance_that_was_busy_for_too_long_is_told_the_response_timeout():
    def names_timeout(**history):
        (hung,) = make_replicas([HEALTHY])
        hung.serving_instance.count_missed_heartbeat(ProbeHistory(3, **history), refused=False)
        (action,) = plan_actions([hung], 0.0, TIMING)
        return "77 s" in action.reason

    assert names_timeout(expired=True, timed_out=True)
    assert not names_timeout(expired=True, timed_out=True, idle=True)
    assert not names_timeout(expired=True)
    assert not names_timeout(stopped=True, timed_out=True)


@pytest.mark.wording
@pytest.mark.virtual_time
async def test_start_says_why_it_is_needed():
    def explain(*descriptions):
        (action,) = plan(*descriptions)
        return action.reason

    assert explain(replica(reason="an old reason")) == "it has no instance"
    assert explain(replica(down_count=1, reason="killed by SIGKILL")) == "killed by SIGKILL"
    assert explain(replica("serving 1", wants=2)) == "the target revision has changed"
    assert explain(BUSY, HEALTHY) == "the serving instance is busy or unreachable"
