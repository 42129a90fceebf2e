"""The page's live run without a browser: rewinding, the user's requests, timeouts and printed lines."""

from contextlib import closing

import pytest

from analysis.simulation.page import site
from analysis.simulation.page.live_run import MAX_MANUAL_CLIENTS
from analysis.simulation.page.player import SimulationPlayer
from tests.support.simulation.player import send_command, start

SOURCES = {starter["name"]: starter["code"] for starter in site.list_starter_algorithms()}


@pytest.fixture
def player():
    with closing(SimulationPlayer()) as player:
        yield player


def select(player, kind):
    return [event for event in player.live_run.events if event["e"] == kind]


@pytest.mark.parametrize("name", SOURCES)
def test_rewound_run_repeats_itself_with_its_interventions(player, name):
    kinds = start(player, "--nodes=3", "--clients=1", "--steps=150", "--settle=50", code=SOURCES[name])[
        "requests"
    ]
    for until, command, arguments in (
        (20.123456789, "request", {"node": "n2", "kind": kinds[0]}),
        (40, "crash", {"node": "n1", "storage": "lost"}),
        (40, "restart", {"node": "n1"}),
        (70.5, "partition", {"groups": [["n1"], ["n2", "n3"]]}),
        (90, "request", {"node": "n3", "kind": kinds[-1]}),
        (150, "pause", {"node": "n2"}),
    ):
        send_command(player, "run", until=until)
        assert send_command(player, command, **arguments)["events"]
    original = list(player.live_run.events)

    rewound = send_command(player, "rewind", until=50)
    continued = send_command(player, "run", until=150)

    assert (rewound["now"], rewound["diverged"]) == (50, False)
    assert rewound["events"] + continued["events"] == original
    assert select(player, "error") == select(player, "warning") == []


def test_intervention_after_rewinding_replaces_the_later_ones(player):
    start(player)
    for command, until, node in (("run", 10, "n1"), ("run", 30, "n2"), ("rewind", 20, "n3")):
        send_command(player, command, until=until)
        send_command(player, "crash", node=node)

    send_command(player, "rewind", until=50)

    assert [(event["t"], event["node"]) for event in select(player, "crash")] == [(10, "n1"), (20, "n3")]


def test_rewinding_notices_a_nondeterministic_algorithm(player):
    start(player, code="import uuid\n" + site.EXAMPLE_SOURCE.replace("= value", "= uuid.uuid4().hex"))
    send_command(player, "run", until=100)

    assert send_command(player, "rewind", until=90)["diverged"]


def test_request_goes_only_to_the_chosen_node(player):
    kinds = start(player, "--clients=1", "--pause-between=1000", code=SOURCES["raft"])["requests"]
    send_command(player, "run", until=200)
    leader, follower = (
        player.world.gateway.leader,
        player.world.machines[player.world.gateway.leader].others[0],
    )

    for node, kind in ((leader, "write"), (follower, "read"), (leader, "read")):
        send_command(player, "request", node=node, kind=kind)
        send_command(player, "run", until=player.world.now + 60)

    written = select(player, "invoke")[0]["args"][1]
    assert set(kinds) == {"read", "write", "cas"}
    assert [event["to"] for event in select(player, "send") if event["from"] == "c2"] == [
        leader,
        follower,
        leader,
    ]
    assert [(event["outcome"], event["value"]) for event in select(player, "return")] == [
        ("ok", None),
        ("failed", None),
        ("ok", written),
    ]


def test_requests_are_limited_and_write_distinct_values(player):
    start(player, "--roles=writer", "--steps=100")
    send_command(player, "run", until=30)

    replies = [
        send_command(player, "request", node="n1", kind="write") for _ in range(MAX_MANUAL_CLIENTS + 1)
    ]
    send_command(player, "rewind", until=100)

    values = [event["args"][0] for event in select(player, "invoke")]
    assert ["refused" in reply for reply in replies] == [False] * MAX_MANUAL_CLIENTS + [True]
    assert len(set(values)) == len(values)
    assert "refused" in send_command(player, "request", node="n1", kind="write")
    assert start(player, "--script=n1:read")["requests"] == []


@pytest.mark.parametrize(
    ("member", "expected"),
    [
        ("", [(0, "timer", 50), (50, "timer", 75), (60, None, None)]),
        ("deadline = 0.9", [(0, "deadline", 90), (10, "deadline", 50), (60, None, None)]),
        ("deadline = None", []),
        ("deadline = float('inf')", []),
    ],
)
def test_timeout_is_the_deadline_or_else_the_next_timer(player, member, expected):
    code = f"""from analysis.simulation import Node, timer
class Mine(Node):
    {member}
    @timer(0.5)
    def tick(self): pass
"""
    start(player, "--nodes=1", "--skew=n1@10x2", "--crash=n1@60", code=code)
    send_command(player, "run", until=100)

    assert [(event["t"], event["kind"], event["due"]) for event in select(player, "timeout")] == expected


def test_backups_count_down_to_the_takeover(player):
    start(player, "--nodes=2", "--clients=1", "--crash=n1@300", code=SOURCES["primary_backup"])
    send_command(player, "run", until=320)
    due = player.world.machines["n2"].find_timeout().due

    send_command(player, "run", until=500)

    assert 320 < due < select(player, "leader")[-1]["t"] <= due + 30


@pytest.mark.wording
def test_printed_and_logged_lines_have_their_step_and_node(player):
    code = f"""{site.EXAMPLE_SOURCE}
        print("printed", value)
        log.warning("logged")

import logging
log = logging.getLogger("student")
log.addHandler(logging.StreamHandler())
"""
    start(player, "--script=n2:write@20,n3:write@40", "--delay=1", "--pause-between=1", code=code)

    first, second = (send_command(player, "run", until=until)["output"] for until in (30, 50))

    assert first == "step 21, n2: printed 1\nstep 21, n2: logged\n"
    assert second == "step 41, n3: printed 2\nstep 41, n3: logged\n"
    assert send_command(player, "rewind", until=30)["output"] == first


def test_search_shows_a_run_if_no_read_ever_succeeds(player):
    code = site.EXAMPLE_SOURCE.replace('self.storage.get("value")', 'self.ask("n0", 1)')

    reply = start(player, "--steps=300", code=code, do="find", skip=0)

    assert reply["tried"] > 1
    assert reply["options"]
