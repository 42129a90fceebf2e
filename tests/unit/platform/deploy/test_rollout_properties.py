"""Property test of the rollout state machine: every deployment converges on one version."""

from dataclasses import replace

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from loadbalancer.fleet.rules.health.request_outcomes import RequestOutcomes
from loadbalancer.platform.deploy.rollout import (
    MAX_BACKOFF_SECONDS,
    CancelReplacement,
    ObservedReplica,
    RolloutStateMachine,
)
from loadbalancer.platform.state.deployment import DeploymentStage
from tests.support.fleet.deployment_records import make_deployment, roll_back_manually, save_progress

NO_REQUESTS = RequestOutcomes()


class DeploymentMachine(RuleBasedStateMachine):
    """A fleet that carries out the orders of the decider, at any speed and with any faults."""

    def __init__(self) -> None:
        super().__init__()
        self.machine: RolloutStateMachine | None = None
        self.replicas: dict[str, ObservedReplica] = {}
        self.lost: set[str] = set()
        """Replicas that are out of rotation because of a fault."""
        self.now = 0.0
        self.versions = 1
        self.names = 0
        self.outcomes = {0: NO_REQUESTS}

    @initialize(replicas=st.integers(0, 6))
    def create_replicas(self, replicas: int) -> None:
        for _ in range(replicas):
            self.join(settled=True)

    def join(self, *, settled: bool) -> None:
        self.names += 1
        name = f"s{self.names}"
        self.replicas[name] = ObservedReplica(
            name, self.get_default_version(), is_up=settled, is_member=settled
        )

    def get_default_version(self) -> int:
        if self.machine is None:
            return 1
        assert self.machine.rollout.old is not None
        return self.machine.rollout.new if self.machine.is_new_version_trusted else self.machine.rollout.old

    def react(self) -> None:
        if self.machine is None:
            return
        rollout = self.machine.rollout
        assert rollout.old is not None
        old, new = self.outcomes[rollout.old], self.outcomes[rollout.new]
        for action in self.machine.step(list(self.replicas.values()), old, new, self.now):
            seen = self.replicas[action.hostname]
            if isinstance(action, CancelReplacement):
                assert seen.successor_version is not None
                self.replicas[seen.hostname] = replace(seen, successor_version=None)
                continue
            assert seen.successor_version is None
            assert seen.is_member
            assert action.version != seen.version
            if seen.is_up:
                self.replicas[seen.hostname] = replace(seen, successor_version=action.version)
            else:
                self.replicas[seen.hostname] = replace(seen, version=action.version)

    def pick(self, data: st.DataObject, names: list[str]) -> ObservedReplica | None:
        return self.replicas[data.draw(st.sampled_from(sorted(names)))] if names else None

    @precondition(lambda self: self.machine is None or not save_progress(self.machine).is_running)
    @rule(batch=st.integers(1, 3), canary=st.integers(1, 100), bake=st.sampled_from([0.0, 2.0]))
    def deploy(self, batch: int, canary: int, bake: float) -> None:
        old = self.get_default_version()
        self.versions += 1
        self.outcomes = {old: NO_REQUESTS, self.versions: NO_REQUESTS}
        self.machine = RolloutStateMachine(
            make_deployment(old, self.versions, batch=batch, canary=canary, bake=bake)
        )
        self.react()

    @rule(data=st.data())
    def ready(self, data: st.DataObject) -> None:
        if seen := self.pick(
            data, [n for n, r in self.replicas.items() if r.successor_version is not None and r.is_up]
        ):
            assert seen.successor_version is not None
            self.replicas[seen.hostname] = replace(
                seen, version=seen.successor_version, successor_version=None, is_draining=True
            )
        self.react()

    @rule(data=st.data())
    def not_ready(self, data: st.DataObject) -> None:
        if seen := self.pick(data, [n for n, r in self.replicas.items() if r.successor_version is not None]):
            assert seen.successor_version is not None
            self.replicas[seen.hostname] = replace(seen, successor_version=None)
            if self.machine is not None:
                self.machine.record_start_failure(
                    seen.hostname, seen.successor_version, "not ready", self.now
                )
        self.react()

    @rule(data=st.data())
    def lose_engine(self, data: st.DataObject) -> None:
        if seen := self.pick(data, [n for n, r in self.replicas.items() if r.successor_version is not None]):
            self.replicas[seen.hostname] = replace(seen, successor_version=None)
            if self.machine is not None:
                self.machine.postpone_replacement(seen.hostname, self.now)
        self.react()

    @rule(data=st.data())
    def drained(self, data: st.DataObject) -> None:
        if seen := self.pick(data, [n for n, r in self.replicas.items() if r.is_draining]):
            self.replicas[seen.hostname] = replace(seen, is_draining=False)
        self.react()

    @rule(data=st.data())
    def die(self, data: st.DataObject) -> None:
        if seen := self.pick(data, [n for n, r in self.replicas.items() if r.is_up]):
            self.lost.add(seen.hostname)
            self.replicas[seen.hostname] = replace(seen, is_up=False, down_count=1, successor_version=None)
            if self.machine is not None:
                self.machine.record_exit(seen.hostname, seen.version, "killed")
        self.react()

    @rule(data=st.data())
    def die_again(self, data: st.DataObject) -> None:
        if seen := self.pick(data, [n for n, r in self.replicas.items() if not r.is_up and r.is_member]):
            self.replicas[seen.hostname] = replace(seen, down_count=seen.down_count + 1)
            if self.machine is not None:
                self.machine.record_exit(seen.hostname, seen.version, "exited")
        self.react()

    @rule(data=st.data())
    def recover(self, data: st.DataObject) -> None:
        if seen := self.pick(data, [n for n, r in self.replicas.items() if not r.is_up and r.is_member]):
            self.lost.discard(seen.hostname)
            self.replicas[seen.hostname] = replace(seen, is_up=True, down_count=0)
        self.react()

    @rule(data=st.data())
    def add_or_remove(self, data: st.DataObject) -> None:
        joining = [name for name, replica in self.replicas.items() if not replica.is_member]
        match data.draw(st.sampled_from(["reserve", "settle", "remove"])):
            case "reserve" if len(self.replicas) < 8:
                self.join(settled=False)
            case "settle" if joining:
                self.replicas[joining[0]] = replace(self.replicas[joining[0]], is_up=True, is_member=True)
            case "remove" if self.replicas:
                del self.replicas[data.draw(st.sampled_from(sorted(self.replicas)))]
        self.react()

    @rule(new=st.booleans(), answers=st.integers(0, 30), failures=st.integers(0, 10))
    def requests(self, new: bool, answers: int, failures: int) -> None:
        version = max(self.outcomes) if new else min(self.outcomes)
        self.outcomes[version] += RequestOutcomes(answers, failures)
        self.react()

    @rule(seconds=st.sampled_from([0.1, 1.0, 5.0]))
    def wait(self, seconds: float) -> None:
        self.now += seconds
        self.react()

    @precondition(lambda self: self.machine is not None)
    @rule()
    def roll_back(self) -> None:
        assert self.machine is not None
        if self.machine.stage is not DeploymentStage.ROLLED_BACK:
            self.machine = roll_back_manually(self.machine)
        self.react()

    @precondition(lambda self: self.machine is not None)
    @rule()
    def restart(self) -> None:
        """Kill the load balancer. The next one finds one instance of each replica, and the record."""
        assert self.machine is not None
        self.machine = RolloutStateMachine(save_progress(self.machine))
        self.lost |= {name for name, seen in self.replicas.items() if not seen.is_member}
        self.replicas = {
            name: replace(seen, successor_version=None, is_draining=False, is_member=True)
            for name, seen in self.replicas.items()
        }
        self.now = 0.0
        self.react()

    @invariant()
    def surge_is_within_batch(self) -> None:
        if self.machine is not None and self.machine.is_rolling_forward:
            coming = sum(seen.successor_version is not None for seen in self.replicas.values())
            assert coming <= self.machine.rollout.batch

    @invariant()
    def only_faults_take_a_replica_out_of_rotation(self) -> None:
        down = {name for name, seen in self.replicas.items() if seen.is_member and not seen.is_up}
        assert down <= self.lost

    @invariant()
    def ends_in_one_version(self) -> None:
        if self.machine is not None and self.machine.stage in (
            DeploymentStage.DONE,
            DeploymentStage.ROLLED_BACK,
        ):
            assert {seen.version for seen in self.replicas.values()} <= {self.get_default_version()}

    def teardown(self) -> None:
        """After the last fault and the last order, the deployment ends in one version."""
        if self.machine is None:
            return
        for _ in range(200):
            if not save_progress(self.machine).is_running:
                break
            for name, seen in list(self.replicas.items()):
                self.replicas[name] = replace(
                    seen,
                    version=seen.successor_version if seen.successor_version and seen.is_up else seen.version,
                    successor_version=None,
                    is_draining=False,
                    is_member=True,
                    is_up=True,
                )
            self.now += MAX_BACKOFF_SECONDS
            self.react()
        assert not save_progress(self.machine).is_running
        if self.machine.stage is not DeploymentStage.FAILED:
            self.ends_in_one_version()


TestDeployment = DeploymentMachine.TestCase
TestDeployment.settings = settings(stateful_step_count=40)
