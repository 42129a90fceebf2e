"""Properties of lazy replication with lost, repeated and delayed messages, while replicas join and leave."""

from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from server.lazy.errors import ReplicaBehindError
from server.lazy.messages import Gossip
from server.lazy.timestamps import covers, intersect_timestamps, merge_timestamps
from tests.support.server.group import ReplicaGroup

timestamps = st.dictionaries(st.sampled_from("abcd"), st.integers(1, 5), max_size=4)

updates = st.one_of(
    st.tuples(st.just("like"), st.sampled_from("xy")),
    st.tuples(st.just("set"), st.sampled_from("uv"), st.just("m"), st.integers(1, 10)),
    st.tuples(st.just("delete"), st.sampled_from("uv"), st.just("m")),
)

steps = st.lists(
    st.one_of(
        st.tuples(st.just("update"), st.integers(0, 4), st.integers(0, 3), updates),
        st.tuples(st.just("repeat"), st.integers(0, 4), st.integers(0, 30)),
        st.tuples(
            st.just("gossip"), st.integers(0, 4), st.integers(0, 4), st.sampled_from(["all", "own", "whole"])
        ),
        st.tuples(st.just("deliver"), st.integers(0, 50)),
        st.tuples(st.just("say"), st.integers(0, 4), st.integers(0, 4)),
        st.tuples(st.just("settle"), st.integers(0, 4)),
        st.tuples(st.just("join")),
        st.tuples(st.just("leave"), st.integers(0, 4), st.integers(0, 4), st.sets(st.integers(0, 4))),
    ),
    max_size=60,
)


@given(timestamps, timestamps, timestamps)
def test_merge_is_commutative_associative_and_idempotent(
    a: dict[str, int], b: dict[str, int], c: dict[str, int]
) -> None:
    assert merge_timestamps(a, b) == merge_timestamps(b, a)
    assert merge_timestamps(merge_timestamps(a, b), c) == merge_timestamps(a, merge_timestamps(b, c))
    assert merge_timestamps(a, a) == a
    assert covers(merge_timestamps(a, b), a)
    assert covers(a, intersect_timestamps([a, b]))
    assert (merge_timestamps(a, b) == a) == covers(a, b)


class PropertyRun:
    """One run: carries out steps, and checks the values of all replicas at the end."""

    def __init__(self, faults: int) -> None:
        self.group = ReplicaGroup("abc", faults)
        self.in_flight: list[Gossip] = []
        self.labels: list[dict[str, int]] = [{} for _ in range(4)]
        self.calls: list[tuple[str, Any, dict[str, int]]] = []
        self.accepted: dict[str, Any] = {}
        self.created_count = 3

    def member(self, index: int) -> str:
        return self.group.members[index % len(self.group.members)]

    def call(self, name: str, id: str, update: Any, prev: dict[str, int]) -> None:
        replica = self.group[name]
        try:
            replica.accept(list(update), id, prev, self.group.now)
        except ReplicaBehindError:
            assert not replica.has(prev)
            return
        self.accepted.setdefault(id, update)

    def step(self, step: tuple[Any, ...]) -> None:
        group = self.group
        match step:
            case ("update", where, client, update):
                id = f"id{len(self.calls)}"
                self.calls.append((id, update, dict(self.labels[client])))
                self.call(self.member(where), id, update, self.labels[client])
                if group[self.member(where)].has(self.labels[client]):
                    self.labels[client] = group[self.member(where)].label(self.labels[client])
            case ("repeat", where, which) if self.calls:
                self.call(self.member(where), *self.calls[which % len(self.calls)])
            case ("gossip", sender, to, kind) if self.member(sender) != self.member(to):
                self.in_flight.append(group.make_gossip(self.member(sender), self.member(to), kind))
            case ("deliver", which) if self.in_flight:  # to anyone, any number of times, in any order
                gossip = self.in_flight[which % len(self.in_flight)]
                group[self.member(which)].receive(gossip, group.now)
            case ("say", sender, to) if self.member(sender) != self.member(to):
                sayer, hearer = group[self.member(sender)], group[self.member(to)]
                hearer.learn(sayer.me, sayer.row())
                hearer.advance()
            case ("settle", where):
                group[self.member(where)].settle(group.now)
            case ("join",) if len(group.members) < 5:
                name, self.created_count = (
                    "abcdefghijklmnopqrstuvwxyz"[self.created_count % 26] * (1 + self.created_count // 26),
                    self.created_count + 1,
                )
                group.join(name, group.members[:])
            case ("leave", where, to, told) if len(group.members) > 2 and self.member(where) != self.member(
                to
            ):
                group.exchange_gossip(
                    self.member(where), self.member(to)
                )  # another member gets all of its records
                group.kill(self.member(where), {self.member(index) for index in told})
        for replica in group.replicas.values():
            self.check_order(replica)

    def check_order(self, replica: Any) -> None:
        """Check that each applied update comes after all updates that it depends on."""
        for part in replica.log.parts:
            for record in replica.log.after(part, 0):
                if record.number <= replica.value_timestamp.get(part, 0):
                    assert replica.has(record.prev)

    def finish(self) -> None:
        self.group.set_members(self.group.members)
        self.group.converge(8)
        dumps = self.group.dumps()
        assert all(dump == dumps[0] for dump in dumps)
        likes: dict[str, int] = {}
        for kind, key, *_ in self.accepted.values():
            if kind == "like":
                likes[key] = likes.get(key, 0) + 1
        assert dumps[0][0] == likes
        for name in self.group.members:
            replica = self.group[name]
            assert len(replica.log) == 0
            assert set(replica.log.parts) <= set(self.group.members)
            assert not self.group.value(name).ratings._tombstones
            assert all(replica.has(label) for label in self.labels)


@given(steps, st.integers(0, 2))
def test_replicas_converge_and_apply_each_update_once(steps: list[tuple[Any, ...]], faults: int) -> None:
    run = PropertyRun(faults)
    for step in steps:
        run.step(step)
    run.finish()
