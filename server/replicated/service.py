"""Manages the lifecycle and membership of the node in a replica process.

Under a load balancer, a replica learns its name and incarnation (the id of its process or container) from the
first member list. A replica that was not given the fleet's shared token starts standalone instead, and runs
alone until other replicas join it.
"""

import hmac
import logging
import secrets
import time
from collections.abc import Callable

from server.background import BackgroundTask
from server.cluster.http_transport import HttpNodeEnvironment
from server.cluster.members import LEAVING, InvalidMemberListError, Member, Members
from server.lazy.messages import Value
from server.log_codes import LogCode
from server.rejection import RequestRejectedError
from server.replicated.fault_injection import OFFLINE, SetStatus, is_last_serving
from server.replicated.gossip import MembershipView, ReplicaStage
from server.replicated.gossip_log import LoggingNode
from server.replicated.inspection import InspectableNode, Inspector
from server.replicated.node import ReplicatedNode
from server.replicated.progress import compare_progress, count_last_copies
from server.replicated.saved_members import MemberFile
from server.replicated.settings import ReplicationSettings
from server.replicated.signed_labels import LabelSigner
from server.replicated.standalone_cluster import MembershipCoordinator, find_survivors

log = logging.getLogger(__name__)


class ReplicaNotReadyError(Exception):
    """The replica cannot serve clients: it is still joining, is set to offline, or has left the fleet."""


class ReplicatedService:
    """Starts and stops the `ReplicatedNode` of this process, and keeps its member list current.

    Args:
        server_id: The replica's hostname.
        make_value: Creates the initial value, which must be the same at every replica.
        name: The service's name, under which a standalone replica saves its member list. If it is empty,
            nothing is saved.
        inspector: Presents the service's values and updates to its page.
    """

    def __init__(
        self,
        server_id: str,
        settings: ReplicationSettings,
        make_value: Callable[[], Value],
        name: str = "",
        inspector: Inspector | None = None,
    ) -> None:
        self.server_id = server_id
        self.settings = settings
        self.inspector = inspector
        self._name = name
        self._token = settings.fleet_token or secrets.token_urlsafe(32)
        self.labels = LabelSigner(self._token)
        self.coordinator: MembershipCoordinator | None = None
        """Maintains the member list in place of a load balancer. It is None except in standalone mode."""
        self._coordinator_task: BackgroundTask | None = None
        self._make_value = make_value
        self._environment: HttpNodeEnvironment | None = None
        self._node: ReplicatedNode | None = None
        self._members: Members | None = None
        self._incarnation = ""
        self._own_member: Member | None = None
        """This replica's entry in the member list."""

    async def start(self) -> None:
        """Start the node and the membership coordinator if no fleet token is configured (standalone mode).

        With a fleet token, do nothing: the node starts when the first member list arrives.
        """
        if self.settings.fleet_token:
            return

        file = MemberFile(self._name) if self._name else None
        survivors = await find_survivors(file.load()) if file else None
        if survivors is not None:
            self._token = survivors.token
            self.labels = LabelSigner(self._token)

        self._incarnation = secrets.token_hex(8)
        own_member = Member(self.server_id, self._incarnation, None, "up", 1)
        self.coordinator = MembershipCoordinator(own_member, self._token, self.set_members, file)

        # After a restart, the node starts with the coordinator's first list, and so fetches the data of the
        # others before it serves.
        if survivors is not None:
            self.coordinator.resume(survivors)
        else:
            await self.set_members(Members(1, self.server_id, (own_member,)))

        self._coordinator_task = BackgroundTask(self.coordinator.run, "membership coordinator")
        self._coordinator_task.start()

    async def stop(self) -> None:
        """Stop the node and, in standalone mode, the membership coordinator."""
        if self._coordinator_task is not None:
            await self._coordinator_task.stop()
        if self._node is not None:
            await self._warn_of_last_copies(self._node)
        if self._environment is not None:
            await self._environment.close()

    async def _warn_of_last_copies(self, node: ReplicatedNode) -> None:
        """Warn if acknowledged updates end with this process."""
        if not (node.replica.value_timestamp or node.replica.folded):
            return

        reports = await node.collect_progress()
        own = reports.pop(node.id)
        leaving = self.membership().leaving
        count = count_last_copies(own, [report for id, report in reports.items() if id not in leaving])

        if count:
            log.warning(
                "warning: %s is stopping with the last known copy of %s. The data is only in "
                "memory: to keep it, leave a replica running that has caught up.",
                self.server_id,
                "1 update" if count == 1 else f"{count:,} updates",
                extra={"code": LogCode.LAST_COPY_STOPPED},
            )

    def _start_node(self, id: str) -> None:
        self._environment = HttpNodeEnvironment(id, self._token, self._make_node)

    def _make_node(self, surroundings: HttpNodeEnvironment) -> ReplicatedNode:
        node_class = LoggingNode if self.settings.gossip_log else InspectableNode
        self._node = node_class(
            surroundings,
            self._make_value(),
            faults=self.settings.faults,
            patience=self.settings.wait,
            keep=self.settings.keys_kept,
            membership=self.membership,
            wall_clock=time.time,
            inspector=self.inspector,
        )
        return self._node

    def is_authorized(self, header: str | None) -> bool:
        """Whether the header `Authorization` of a request contains the fleet's token."""
        return hmac.compare_digest((header or "").encode(), f"Bearer {self._token}".encode())

    def membership(self) -> MembershipView:
        """Return the node's view of the current member list."""
        if self._members is None:
            return MembershipView()
        present = self._members.present
        return MembershipView(
            self._members.version,
            frozenset(member.id for member in present if member.state == LEAVING),
            frozenset(member.id for member in present if member.state == "up"),
            self._own_member is not None,
            len({member.hostname for member in self._members.members if member.state != LEAVING}),
        )

    async def set_members(self, members: Members, address: str = "") -> None:
        """Apply a member list if it is newer than the current one.

        Args:
            address: The address that the list was sent to. It identifies this replica until its incarnation
                is known.

        Raises:
            InvalidMemberListError: The first list does not include this replica.
        """
        if self._members is not None and members.version <= self._members.version:
            return
        own_member = members.mine(self._incarnation, address)
        if self._node is None and own_member is None:
            raise InvalidMemberListError(f"{members.you} is not in the list, or has no incarnation")
        self._members, self._own_member = members, own_member
        if own_member is not None and self._node is None:
            self._incarnation = own_member.incarnation or ""
            self._start_node(own_member.id)
        await self._set_peers(
            {member.id: member.address for member in members.present if member != own_member}
        )

    async def _set_peers(self, others: dict[str, str | None]) -> None:
        assert self._environment is not None, "the node must be started before its peers are set"  # noqa: S101
        await self._environment.set_peers(others)

    def deliver(self, body: bytes) -> bytes:
        """Pass peer messages to `HttpNodeEnvironment.deliver`, or drop them if the node has not started."""
        return b"" if self._environment is None else self._environment.deliver(body)

    @property
    def node(self) -> ReplicatedNode:
        """Return the node, or raise `ReplicaNotReadyError` if it cannot serve clients."""
        node = self.joined_node
        if node.status == OFFLINE:
            raise ReplicaNotReadyError("this replica is offline, until somebody sets it to active")
        return node

    @property
    def joined_node(self) -> ReplicatedNode:
        """Return the node even if it is offline, or raise `ReplicaNotReadyError` if it lacks the data."""
        if self._node is None:
            raise ReplicaNotReadyError("this replica waits for the list of members")
        if self._node.stage is ReplicaStage.JOINING:
            raise ReplicaNotReadyError("this replica does not have all updates yet")
        if self._node.stage is ReplicaStage.LOST:
            raise ReplicaNotReadyError("this replica is no longer a member of the fleet")
        return self._node

    @property
    def is_leaving(self) -> bool:
        """Whether this replica is draining."""
        return self._own_member is not None and self._own_member.state == LEAVING

    def record_refusal(self, request_id: str, code: str) -> None:
        """Pass a refusal to `ReplicatedNode.record_refusal`, or drop it if the node has not started."""
        if self._node is not None:
            self._node.record_refusal(request_id, code)

    async def query_statuses(self) -> list[dict[str, str | None]]:
        """Return each member's fault injection status as `{"replica": hostname, "status": status}`.

        The status is None for a member that does not respond.
        """
        return await self._ask_all(SetStatus())

    async def set_status(self, hostname: str, status: str) -> list[dict[str, str | None]]:
        """Set a member's fault injection status, and return the statuses of all members.

        Raises:
            RequestRejectedError: The member is unknown, or no replica would be left to serve clients.
        """
        rows = await self.query_statuses()
        if not any(row["replica"] == hostname for row in rows):
            raise RequestRejectedError(404, f"there is no replica '{hostname}'")
        if status == OFFLINE and is_last_serving(hostname, rows):
            raise RequestRejectedError(409, f"{hostname} is the last replica that serves clients")
        await self._ask_all(SetStatus(status), hostname)
        return await self.query_statuses()

    async def _ask_all(self, message: SetStatus, hostname: str = "") -> list[dict[str, str | None]]:
        """Send a `SetStatus` request to the members named `hostname`, or by default to all members.

        Return their statuses in the format of `query_statuses`, sorted by hostname.
        """
        if self._node is None:
            raise ReplicaNotReadyError("this replica waits for the list of members")
        node = self._node
        # An id starts with the hostname, but has hyphens in place of its underscores.
        members = self._members.present if self._members is not None else ()
        hostnames = {node.id: self.server_id} | {member.id: member.hostname for member in members}
        names = {id: hostnames.get(id, id.rpartition("~")[0]) for id in (node.id, *node.others)}
        names = {id: name for id, name in names.items() if hostname in ("", name)}
        others = [id for id in names if id != node.id]
        responses = dict(
            zip(others, await node.wait_all([node.ask(id, message) for id in others]), strict=True)
        )
        if node.id in names:
            responses[node.id] = node.take_status(message, node.id)
        rows = [{"replica": names[id], "status": responses[id]} for id in names]
        return sorted(rows, key=lambda row: str(row["replica"]))

    async def compare_replicas(self, key: tuple[str, ...] = ()) -> list[dict[str, object]]:
        """Return each member's own timestamps and what it lacks, for `GET /replication`.

        A member that does not respond has only its names, and the status None. See `GetProgress` for `key`.
        """
        if self._node is None or self._members is None:
            raise ReplicaNotReadyError("this replica waits for the list of members")

        members = sorted(self._members.present, key=lambda member: (member.number, member.id))
        rows = compare_progress(await self._node.collect_progress(key))
        return [
            {"replica": member.hostname, "id": member.id, "number": member.number}
            | rows.get(member.id, {"status": None})
            for member in members
        ]

    def describe(self) -> dict[str, object]:
        """Return the node's id, stage, members, timestamps and table sizes, for `GET /cluster/state`."""
        if self._node is None:
            return {"stage": "waiting for members"}
        replica = self._node.replica
        return {
            "id": replica.me,
            "stage": self._node.stage.value,
            "version": replica.table.version,
            "members": sorted([replica.me, *replica.table.others]),
            "value_timestamp": replica.value_timestamp,
            "replica_timestamp": replica.log.ends,
            "folded": len(replica.folded),
            "log": len(replica.log),
            "ids": len(replica.ids),
        }

    def dump(self) -> object:
        """Return the whole replicated state as JSON values, or None if the node has not started."""
        return None if self._node is None else self._node.replica.value.dump()
