"""Computes which members a configured count, or a list of external servers, adds and removes. No I/O.

`replica_count` decides when these changes are due.
"""

from collections.abc import Callable, Sequence
from itertools import count, islice
from typing import Generic

from loadbalancer.config.service_spec import WEB, ServiceVersion
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.process_plan import choose_versions
from loadbalancer.fleet.model.replica_health import (
    sort_for_keeping,
)
from loadbalancer.fleet.model.replica_set import ReplicaSet
from loadbalancer.fleet.rules.names import HostnameGenerator
from loadbalancer.fleet.state.replicas import DesiredT


class MemberPlanner(Generic[DesiredT]):
    """Returns changed copies of a pool's desired state.

    Args:
        get_web_version: Returns the version for new members.
        add_members: Returns a copy of a state, with new members of these hostnames.
        list_reusable_names: Returns up to so many free hostnames whose kept containers may have data.
    """

    def __init__(
        self,
        replica_set: ReplicaSet,
        hostname_generator: HostnameGenerator,
        get_web_version: Callable[[], ServiceVersion],
        add_members: Callable[[DesiredT, Sequence[str]], DesiredT],
        list_reusable_names: Callable[[int], list[str]],
    ) -> None:
        self._list_reusable_names = list_reusable_names
        self._replica_set = replica_set
        self._prefix = replica_set.hostname_prefix
        self._hostname_generator = hostname_generator
        self._get_web_version = get_web_version
        self._add_members = add_members

    def set_member_count(self, desired: DesiredT, n: int) -> DesiredT:
        """Return a copy of `desired` with members added or removed so that there are `n`. New members get the
        names of kept containers with data, and then the first free ones among `Server-1`, `Server-2` and so
        on, or `NAME-1` in a named service.
        """
        if not (delta := n - self._replica_set.size):
            return desired

        if delta > 0:
            reused = self._list_reusable_names(delta)
            taken = {replica.hostname.lower() for replica in self._replica_set.all_replicas}
            taken.update(map(str.lower, reused))
            names = (name for number in count(1) if (name := f"{self._prefix}-{number}").lower() not in taken)
            return self._add_members(desired, [*reused, *islice(names, delta - len(reused))])

        members = sort_for_keeping(self._replica_set.members())
        return desired.remove_members({replica.hostname for replica in members[n:]})

    def remove_surplus(self, desired: DesiredT, limit: int) -> DesiredT:
        """Return a copy of `desired` without the members beyond `limit`, once the running deployment lets
        them go. They are kept in `surplus_members`, so that a failed deployment can bring them back.
        """
        surplus = self._replica_set.gate.list_due_surplus(self._replica_set.members(), limit)
        removed = {replica.hostname: replica.number for replica in surplus}
        return desired.remove_members(removed).with_surplus(desired.surplus_members | removed)

    def restore_surplus(self, desired: DesiredT) -> DesiredT:
        """Return a copy of `desired` with the members that `remove_surplus` has removed. One that is still
        draining returns in a later call.
        """
        returning: dict[ReplicaIdentity, ServiceVersion] = {}
        draining: dict[str, int] = {}
        for hostname, number in desired.surplus_members.items():
            holders = [
                replica
                for replica in self._replica_set.replicas
                if replica.hostname == hostname or replica.number == number
            ]
            if not holders:
                returning[ReplicaIdentity(hostname, number)] = self._get_web_version()
            elif not any(replica.should_run for replica in holders):
                draining[hostname] = number
        return desired.add_members(returning).with_surplus(draining)

    def fit_external_members(self, desired: DesiredT) -> DesiredT | None:
        """Return `desired` with one member for each external server, or None if the pool is not heading for
        a version with `--upstream`.

        Replica N stands for the Nth URL. Members for additional URLs join when the rollout starts, so that it
        tests them. Surplus members leave when it has ended. Our own replicas keep their count until then,
        because a rollback needs them.
        """
        running = desired.rollout
        target = desired.find_version(running.target if running else desired.current)
        if target is None or not target.spec.upstream:
            return None

        servers = len(target.spec.upstream)
        replicas = self._replica_set.replicas
        if running and replicas:
            versions = (desired.get_version(number) for number in (running.old, running.new) if number)
            if any(WEB in choose_versions(version) and not version.spec.upstream for version in versions):
                return desired

        names = {replica.hostname.lower() for replica in self._replica_set.all_replicas}
        joining: dict[ReplicaIdentity, ServiceVersion] = {}
        for number in sorted(set(range(1, servers + 1)) - {replica.number for replica in replicas}):
            name = f"{self._prefix}-{number}"
            if name.lower() in names:
                name = self._hostname_generator.generate(names)
            joining[ReplicaIdentity(name, number)] = target
        if joining:
            return desired.add_members(joining)

        surplus = {member.hostname for member in desired.members if member.number > servers}
        if running is None and (surplus or desired.applied_replicas):
            # A later version with replicas of our own starts from the configured count.
            return desired.remove_members(surplus).model_copy(update={"applied_replicas": 0})
        return desired
