"""Which lines a chat gets, and that the last one never flatters the service."""

import random
import re

import pytest

from loadbalancer.api.problems import Problem
from loadbalancer.platform.state.deployment import DeploymentStage
from loadbalancer.telemetry.chat import EventSummarizer, detect_chat

DOWN = {"event": "down", "replica": "shop-1", "service": "shop", "reason": "killed"}
UP = {**DOWN, "event": "up", "reason": None}
DEPLOYED = {"event": "deployment", "service": "shop", "state": "done", "to": {"version": 2}}
CRON = {"event": "cron", "service": "shop", "name": "nightly"}


class Channel:
    """Collects the lines with their times, and ends each limit when it is due, as the sender does."""

    def __init__(self, *events):
        self._summarizer = EventSummarizer()
        self.now, self.posts = 0, []
        for event in events:
            self.publish(event)

    @property
    def lines(self):
        return [line for _, line in self.posts]

    def publish(self, event):
        if line := self._summarizer.summarize(event, self.now):
            self.posts.append((self.now, line))

    def wait(self, seconds):
        self.now += seconds
        while (due_at := self._summarizer.next_due_at) is not None and due_at <= self.now:
            self.posts += [(due_at, line) for line in self._summarizer.end_limits(due_at)]


def reads_as_well(line):
    line = line.replace("no replica is down", "")
    return not re.search("is down|are down|went down|has hung|out of rotation|unstable", line)


@pytest.mark.wording
@pytest.mark.parametrize("seed", range(4))
def test_last_line_is_never_better_than_the_state_and_becomes_true(seed):
    chance = random.Random(seed)
    for _ in range(100):
        channel, sick = Channel(), set()
        names = [f"shop-{number}" for number in range(chance.randint(1, 4))]

        for _ in range(chance.randint(1, 40)):
            name = chance.choice(names)
            kind = chance.choice(
                ["down", "hung", "up", "ejected", "explained", "replaced", "gone"] + ["up"] * 3
            )
            state = "up" if kind == "hung" and name not in sick else "down"
            if kind in ("down", "ejected"):
                sick.add(name)
            elif kind in ("up", "replaced", "gone"):
                sick.discard(name)

            channel.publish({**DOWN, "event": kind, "replica": name, "state": state})
            if chance.random() < 0.1:
                channel.publish(chance.choice([DEPLOYED, {**CRON, "status": "succeeded"}]))
            assert not (sick and reads_as_well(channel.lines[-1])), channel.lines

            channel.wait(pause := chance.choice([0, 1, 1, 30, 200, 599, 600]))
            assert not (sick and reads_as_well(channel.lines[-1])), channel.lines

        channel.wait(600 - pause)
        last = channel.lines[-1] if channel.lines else ""
        assert reads_as_well(last) == (not sick), channel.lines
        assert "unstable" not in last
        assert all(name in sick for name in re.findall(r"(shop-\d) (?:is down|has hung|is out)", last))

        for kind in (r"shop-\d is down", r"shop-\d ha[sd] hung", r"shop-\d is out", r"shop-\d went", "After"):
            times = [at for at, line in channel.posts if re.match(f"shop: {kind}", line)]
            # An explanation follows a problem of any of the three kinds.
            limit = {"After": 1, r"shop-\d went": 9}.get(kind, 3)
            assert all(later - at >= 600 for at, later in zip(times, times[limit:], strict=False))


@pytest.mark.wording
def test_crash_loop_is_called_unstable_and_ends_with_the_state():
    channel = Channel()
    for _ in range(300):
        for event in (DOWN, UP):
            channel.publish(event)
        channel.wait(1)
    channel.wait(600)

    assert channel.posts[3:] == [
        (1, "shop: shop-1 is up again"),
        (2, "shop: shop-1 is down: killed (the service is unstable, so its state follows in 10 minutes)"),
        (602, "shop: After 297 further failures, no replica is down"),
    ]


def test_limit_holds_back_neither_another_service_nor_another_kind():
    channel = Channel(*[{**DOWN, "event": "ejected"}] * 4, DOWN, {**DOWN, "service": "blog"})
    assert len(channel.lines) == 5


@pytest.mark.wording
def test_hung_replica_gets_its_closing_words():
    hung = {**DOWN, "event": "hung"}
    assert Channel({**hung, "state": "up"}).lines == ["shop: shop-1 had hung, and was replaced: killed"]
    assert Channel({**hung, "state": "starting"}, UP).lines[-1] == "shop: shop-1 is up again"


def test_flapping_cron_job_ends_on_its_latest_run():
    statuses = ["failed", "succeeded"] * 3 + ["failed"]
    channel = Channel(
        *({**CRON, "status": status, "reason": f"run {n}"} for n, status in enumerate(statuses))
    )
    assert len(channel.lines) == 5

    channel.wait(600)
    assert channel.lines[5].endswith("run 6")


def test_output_is_quoted_as_it_is():
    reason = Problem("exited", output=["expected str | None"])
    assert Channel({**DOWN, "reason": reason}).lines[0].endswith("expected str | None")


@pytest.mark.parametrize("path", ["/hook", "/api/webhooks/7/alerts", "/services/a/b/c", "/triggers/T0/1/a"])
def test_other_receivers_are_no_chats(path):
    assert detect_chat(path) is None


def test_only_the_outcome_of_a_deployment_is_posted():
    event = {"event": "deployment", "to": {"version": 2}}
    posted = {stage for stage in DeploymentStage if EventSummarizer().summarize({**event, "state": stage}, 0)}
    assert posted == {DeploymentStage.DONE, DeploymentStage.ROLLED_BACK, DeploymentStage.FAILED}


@pytest.mark.parametrize(
    "event",
    [
        {"event": "cron", "name": "nightly", "status": "failed", "reason": "the cause"},
        {"event": "certificate", "name": "shop.test", "state": "failing", "trouble": "the cause"},
        {**DOWN, "event": "replaced", "reason_code": "max_memory_restart", "reason": "the cause"},
        {**DOWN, "event": "killed", "reason_code": "max_memory_restart", "reason": "the cause"},
    ],
)
def test_line_gives_the_reason(event):
    assert EventSummarizer().summarize(event, 0).endswith("the cause")
