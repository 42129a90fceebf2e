"""The desired state of a fleet and its version history: an immutable value with pure transitions. No I/O.

`/add`, `/rm`, scaling, `deploy`, `rollback` and option changes are all updates. `StateStore` persists the
result, and the fleet then applies it. Every restart and takeover resumes from the saved state.

The state includes each version's environment, which may contain secrets. A backend must store it where it is
readable only by those who can already read a replica's environment.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from datetime import datetime
from enum import StrEnum
from typing import Annotated, Any, Self

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, PlainSerializer, model_serializer

from loadbalancer.api.commands import Command, Message
from loadbalancer.api.deployments import Outcome
from loadbalancer.config.access_controls import select_dropped_access
from loadbalancer.config.defaults import DEFAULT_BAKE_SECONDS, DEFAULT_BATCH_SIZE, DEFAULT_CANARY_PERCENT
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion, get_spec
from loadbalancer.error_codes import ErrorCode
from loadbalancer.errors import BackendError, BadRequestError, ConflictError, IdempotencyKeyReusedError
from loadbalancer.fleet.model.instance import ReplicaIdentity
from loadbalancer.fleet.model.page_check import PageCheck
from loadbalancer.fleet.state import config_merge, migration
from loadbalancer.fleet.state.changes import ChangeStage, ConfigChange
from loadbalancer.fleet.state.cron import CronState
from loadbalancer.fleet.state.start_timeouts import copy_start_timeouts
from loadbalancer.fleet.state.store import StoredState
from loadbalancer.fleet.state.version_controls import VersionControls, get_code_field


class DeploymentStage(StrEnum):
    """The stage of a deployment."""

    IDLE = "idle"
    """Nothing has been deployed yet. `RolloutStateMachine` is never in this stage."""
    PREPARING = "preparing"
    """The image is being pulled, or the pre-deploy command runs. The API reports this as `replacing`."""
    REPLACING = "replacing"
    BAKING = "baking"
    ROLLING_BACK = "rolling-back"
    DONE = "done"
    ROLLED_BACK = "rolled-back"
    FAILED = "failed"


class RollbackCause(StrEnum):
    """Why a deployment was rolled back. The values are public and stored: never change or reuse one."""

    MANUAL = "manual"
    PREPARATION_FAILED = "preparation_failed"
    """The image could not be pulled, or the pre-deploy command failed."""
    START_FAILED = "start_failed"
    CHECK_FAILED = "check_failed"
    """A page of `check-paths` failed, so the version got no requests from clients."""
    REPLICA_DOWN = "replica_down"
    REPLICA_EJECTED = "replica_ejected"
    ERROR_RATE = "error_rate"
    NO_REPLICAS = "no_replicas"
    SHUTDOWN = "shutdown"
    SUPERSEDED = "superseded"


MAX_DEPLOYMENTS = 20
"""The number of recent deployment records that are kept, so that a client that polls slowly can still look up
the deployment that it started.
"""

MAX_RECORDED_CHANGES = 12
"""The number of changes that a deployment record names. A backend limits the size of the saved state."""

_OptionalNumber = Annotated[
    int | None,
    AfterValidator(lambda number: number or None),
    PlainSerializer(lambda number: number or 0, return_type=int, when_used="json"),
]
"""The number of a version, if there is one. The stored format has 0 for None."""

MANUAL_ROLLBACK_REASON = "a user asked for it"


class MemberEntry(BaseModel):
    """One replica as the desired state stores it: its hostname, ring number and version number."""

    model_config = ConfigDict(frozen=True)

    hostname: str
    number: int
    version: int


class Deployment(BaseModel):
    """The record of a deployment from version `old` to version `new`.

    Args:
        since: When the stage began.
        old: None if the deployment brings the first version.
        batch: Maximum number of replicas replaced concurrently.
        canary: Percentage of the replicas that are canaries. There is always at least one.
        bake: Seconds that the canaries serve before the rollout continues.
        idle_bake: A shorter bake time for a service without requests and workers, or None if there is none.
        cause: A `RollbackCause`. It is a string so that a cause from a later release can be read.
        is_config: Whether a change to the configuration started the deployment.
        options: The value that `DesiredFleet.applied` gets when the deployment ends, unless it fails.
        keys: The idempotency keys of the requests that asked for version `new`. Each is `KEY:FINGERPRINT`,
            where the fingerprint identifies the request.
        rollback_keys: The idempotency keys of the requests that asked to return to version `old`.
        included_in: The id of a later deployment that took this one's place and includes its changes.
        checks: The results for the `check-paths`, once all are known.
        page_baseline: The old version's status for each of those paths, if it may stop before the check.
        started_at: None if an earlier release has written the record, which also lacks the fields below.
        ended_at: When the deployment first ended. A later rollback reopens the record, and keeps this time.
        commit: The Git commit of version `new`. The record has its own copy of this, `commit_subject` and
            `changes`, because it outlives a version that has failed or has become too old to keep.
        changes: How version `new` differs from version `old`, in short phrases.
    """

    model_config = ConfigDict(frozen=True)

    id: int
    stage: DeploymentStage
    since: datetime
    old: _OptionalNumber
    new: int
    batch: int = DEFAULT_BATCH_SIZE
    canary: int = DEFAULT_CANARY_PERCENT
    bake: float = DEFAULT_BAKE_SECONDS
    idle_bake: float | None = None
    reason: str | None = None
    cause: str | None = None
    is_config: bool = False
    options: ServiceSpec | None = None
    keys: tuple[str, ...] = ()
    rollback_keys: tuple[str, ...] = ()
    included_in: int | None = None
    checks: tuple[PageCheck, ...] = ()
    page_baseline: dict[str, int] = {}
    started_at: datetime | None = None
    ended_at: datetime | None = None
    commit: str | None = None
    commit_subject: str | None = None
    changes: tuple[str, ...] = ()

    @property
    def is_manual_rollback(self) -> bool:
        """Whether this is a rollback that a user requested and that has not failed."""
        return self.cause == RollbackCause.MANUAL and self.stage is not DeploymentStage.FAILED

    @property
    def is_rolling_forward(self) -> bool:
        return self.stage in (DeploymentStage.REPLACING, DeploymentStage.BAKING)

    @property
    def is_running(self) -> bool:
        """Whether the deployment is replacing replicas, forward or in a rollback. This is false during
        preparation.
        """
        return self.is_rolling_forward or self.stage is DeploymentStage.ROLLING_BACK

    @property
    def has_failed(self) -> bool:
        """Whether the deployment failed or triggered an automatic rollback."""
        return self.reason is not None and not self.is_manual_rollback

    @property
    def target(self) -> int | None:
        """The number of the version that serves if the deployment goes on as it is going."""
        is_aborted = self.stage is DeploymentStage.PREPARING and self.cause is not None
        return self.old if is_aborted or self.stage is DeploymentStage.ROLLING_BACK else self.new

    @property
    def reported_stage(self) -> DeploymentStage:
        """The stage in the admin API, whose clients do not know `PREPARING`."""
        if self.stage is not DeploymentStage.PREPARING:
            return self.stage
        return DeploymentStage.ROLLING_BACK if self.cause else DeploymentStage.REPLACING

    def count_canaries(self, replicas: int) -> int:
        """Return the number of canaries for a fleet of the given size."""
        return min(replicas, max(1, -(-replicas * self.canary // 100)))

    def get_outcome(self, key: str = "") -> Outcome:
        """Return `pending`, `succeeded` or `failed` for this deployment.

        Success normally means that the deployment is done. If `key` is the idempotency key of a request to
        roll it back, success means that it was rolled back.
        """
        if self.is_running or self.stage is DeploymentStage.PREPARING:
            return "pending"
        goal = DeploymentStage.ROLLED_BACK if _has_key(self.rollback_keys, key) else DeploymentStage.DONE
        return "succeeded" if self.stage is goal else "failed"

    def update(self, now: datetime, **fields: Any) -> Self:
        """Return a copy of this record with the given fields changed. If the stage changes, `since` is set to
        `now`.
        """
        since = self.since if fields.get("stage", self.stage) is self.stage else now
        return self.model_copy(update={**fields, "since": since})

    def with_summary(self, old: ServiceVersion | None, new: ServiceVersion) -> Self:
        """Return a copy of this record with the commit of `new`, and with its changes from `old`."""
        changes = []
        if old is not None:
            # Before the preparation has looked up the tag, nothing says that the image is another one.
            if new.image_record is None:
                new = new.with_image(old.image_record)
            changes = config_merge.describe_version_changes(old, new)

        if len(changes) > MAX_RECORDED_CHANGES:
            omitted = len(changes) - MAX_RECORDED_CHANGES
            changes = [*changes[:MAX_RECORDED_CHANGES], f"{omitted} more"]

        summary = {"commit": new.commit, "commit_subject": new.commit_subject, "changes": tuple(changes)}
        return self.model_copy(update=summary)

    def interrupt(self, now: datetime) -> Self:
        """Return a copy of this record marked as rolled back, for a deployment that ended during its
        preparation.

        Such a deployment is never resumed, so that a database migration does not run again without being
        requested.
        """
        reason = self.reason or "the load balancer stopped before the first replica was replaced"
        cause = self.cause or RollbackCause.SHUTDOWN
        return self.update(now, stage=DeploymentStage.ROLLED_BACK, reason=reason, cause=cause)


def _has_key(stored: Iterable[str], key: str) -> bool:
    """Return whether the idempotency key `key` is among the `stored` ones. Keys have the form
    `KEY:FINGERPRINT`, and only the `KEY` part is compared.
    """
    return bool(key) and key.partition(":")[0] in (other.partition(":")[0] for other in stored)


class DesiredFleet(StoredState):
    """The desired state of one service: its replicas, versions and deployments. Read a saved one through
    `upgrade`.

    Args:
        members: The replicas of the web process.
        versions: All versions that the state refers to.
        current: The number of the current version, or None before the first. A new version becomes current
            only when its deployment is done.
        last_version: The highest version number that was ever used.
        served: Maps the number of each version that can be rolled back to, and of the current one, to the
            time when it first served. The version that was current most recently is last.
        rejected: The versions that a user rolled back. `rollback` skips them unless it is given their number.
        is_rolled_back: Whether the current version became current through a user's rollback.
        deployments: The most recent deployments, oldest first.
        change: The latest configuration change, or None if none is recorded yet.
        controls: The access controls under which each version last served.
        applied: The configured spec that has taken effect. Only differences from it are deployed.
        applied_replicas: The configured replica count that has taken effect, or 0 if none has.
        worker_counts: The replica count of each process type other than `web`. A type that is missing has the
            count of its `ProcessSpec`. The workers themselves are not stored, because their names follow from
            the counts.
        applied_worker_counts: The configured counts that have taken effect.
        replica_headers: See `ReplicaSet.replica_headers`.
        maintenance: Whether requests are rejected until a user resumes them.
        cron: The state of each cron job, by name.
    """

    members: tuple[MemberEntry, ...] = ()
    versions: tuple[ServiceVersion, ...] = ()
    current: _OptionalNumber = None
    last_version: int = 0
    served: dict[int, datetime | None] = {}  # noqa: RUF012 (pydantic copies it)
    rejected: tuple[int, ...] = ()
    is_rolled_back: bool = False
    deployments: tuple[Deployment, ...] = ()
    change: ConfigChange | None = None
    controls: VersionControls = VersionControls()
    applied: ServiceSpec | None = None
    applied_replicas: int = 0
    worker_counts: dict[str, int] = {}  # noqa: RUF012
    applied_worker_counts: dict[str, int] = {}  # noqa: RUF012
    replica_headers: tuple[str, ...] = Field(default=(), repr=False)
    maintenance: bool = False
    cron: dict[str, CronState] = {}  # noqa: RUF012 (pydantic copies it)

    @model_serializer(mode="wrap", when_used="json")
    def _write_earlier_format(self, serialize: Callable[[Self], dict[str, Any]]) -> dict[str, Any]:
        return migration.add_earlier_format(serialize(self))

    @property
    def retained_images(self) -> set[str]:
        """The image IDs or folder names of all versions in this state. The backend must not delete them."""
        retained = {version.image_id or version.spec.files for version in self.versions}
        retained.update(template.image_id for version in self.versions for template in version.spec.templates)
        return retained - {""}

    @property
    def current_version(self) -> ServiceVersion | None:
        return self.find_version(self.current)

    @property
    def preparing(self) -> Deployment | None:
        """The deployment whose image pull or pre-deploy command is in progress, if any. Any other
        deployment's rollout is suspended meanwhile.
        """
        return self.find_deployment(lambda record: record.stage is DeploymentStage.PREPARING)

    @property
    def running(self) -> Deployment | None:
        """The deployment that is replacing replicas, or None if there is none."""
        return self.find_deployment(lambda record: record.is_running)

    @property
    def in_progress(self) -> Deployment | None:
        """The deployment that is being prepared, or else the one that is replacing replicas, if any."""
        return self.preparing or self.running

    @property
    def latest(self) -> Deployment | None:
        """The deployment in progress, or else the most recent one."""
        return self.in_progress or (self.deployments[-1] if self.deployments else None)

    @property
    def serving_versions(self) -> set[int]:
        """The numbers of the versions that have replicas or are about to get some."""
        numbers = {self.current, *(member.version for member in self.members)}
        if (running := self.running) is not None:
            numbers |= {running.old, running.new}
        return {number for number in numbers if number is not None}

    @property
    def failed_rollback(self) -> Deployment | None:
        """The deployment whose rollback has failed and whose version may still serve, or None. Later
        deployments that have failed do not count if they returned to that version.
        """
        record = self.find_deployment(
            lambda other: other.stage is DeploymentStage.FAILED or not other.has_failed
        )
        if record is None or record.stage is not DeploymentStage.FAILED:
            return None
        return record if record is self.latest or record.new == self.current else None

    @property
    def rollback_target(self) -> int | None:
        """The number of the version that `rollback` returns to by default: the most recent earlier version
        that served and that no user rolled back.

        It is None if there is no such version, or if the current version itself came from a user's rollback.
        """
        targets = (number for number in reversed(self.served) if number not in (self.current, *self.rejected))
        return None if self.is_rolled_back else next(targets, None)

    @property
    def baseline(self) -> tuple[ServiceSpec | None, ServiceVersion | None]:
        """The values that (`applied`, `current_version`) will have once the running deployment succeeds. They
        are the present values if no deployment is running or if it has failed.
        """
        if (running := self.running) is None or running.has_failed:
            return self.applied, self.current_version
        number = running.new if running.is_rolling_forward else running.old
        return running.options or self.applied, self.find_version(number)

    def get_version(self, number: int) -> ServiceVersion:
        """Return the version with `number`, or raise `BackendError` if the state does not contain it."""
        for version in self.versions:
            if version.number == number:
                return version
        raise BackendError(
            f"cannot read the saved state: it has no version {number}", code=ErrorCode.STATE_CORRUPTED
        )

    def find_version(self, number: int | None) -> ServiceVersion | None:
        """Like `get_version`, but return None for None."""
        return None if number is None else self.get_version(number)

    def find_deployment(self, matches: Callable[[Deployment], bool]) -> Deployment | None:
        """Return the most recent deployment for which `matches` is true, or None."""
        return next(filter(matches, reversed(self.deployments)), None)

    def follow(self, key: str, id: int | None = None) -> Deployment | None:
        """Return the deployment with the given idempotency `key` or `id`, or None. If a later deployment
        has taken its place and includes its changes, return the later one.
        """
        record = self.find_deployment(
            lambda record: record.id == id or _has_key((*record.keys, *record.rollback_keys), key)
        )
        return self.follow("", record.included_in) if record and record.included_in else record

    def is_retry(self, key: str) -> bool:
        """Return whether the request with this idempotency key is already recorded.

        Raises:
            IdempotencyKeyReusedError: The key is recorded for a different request.
        """
        stored = [other for record in self.deployments for other in (*record.keys, *record.rollback_keys)]
        if _has_key(stored, key) and key not in stored:
            raise IdempotencyKeyReusedError
        return _has_key(stored, key)

    # Members

    def add_members(self, replicas: Mapping[ReplicaIdentity, ServiceVersion]) -> Self:
        """Return a copy of this state with the given replicas as members, each at its given version. An
        existing member with the same hostname is replaced.
        """
        members = {member.hostname: member for member in self.members}
        for identity, version in replicas.items():
            members[identity.hostname] = MemberEntry(
                hostname=identity.hostname, number=identity.number, version=version.number
            )
        ordered = sorted(members.values(), key=lambda member: member.number)
        return self.copy_with(replicas.values(), members=tuple(ordered))

    def remove_members(self, hostnames: Collection[str]) -> Self:
        return self.copy_with(
            members=tuple(member for member in self.members if member.hostname not in hostnames)
        )

    def retire(self) -> Self:
        """Return the state to store for a removed service: no members, but all versions. If the service is
        added again, it starts with its configured replica count.
        """
        return self.copy_with(
            members=(),
            applied_replicas=0,
            worker_counts={},
            applied_worker_counts={},
            maintenance=False,
            cron={},
        )

    def scale_workers(self, counts: Mapping[str, int]) -> Self:
        """Return a copy of this state with the given replica counts, by process type."""
        return self.model_copy(update={"worker_counts": {**self.worker_counts, **counts}})

    def apply_worker_counts(self, options: ServiceSpec) -> Self:
        """Return a copy of this state with the configured counts that have changed since they were last
        applied. The other counts stay, so that `scale` is not undone.
        """
        configured = {process.name: process.replicas for process in options.processes}
        known = {*configured, *(name for version in self.versions for name in version.spec.process_types)}
        counts = {name: count for name, count in self.worker_counts.items() if name in known}
        counts.update(item for item in configured.items() if item not in self.applied_worker_counts.items())
        if options.procfile:  # A type outlives its table, and returns to the default count.
            counts.update(dict.fromkeys(self.applied_worker_counts.keys() - configured.keys(), 1))
        return self.model_copy(update={"worker_counts": counts, "applied_worker_counts": configured})

    def set_maintenance(self, maintenance: bool) -> Self:
        return self.model_copy(update={"maintenance": maintenance})

    # History

    def mark_served(self, number: int, now: datetime) -> Self:
        """Return a copy of this state in which version `number` is the one that served most recently, and is
        no longer rejected.
        """
        served = {other: since for other, since in self.served.items() if other != number}
        served[number] = self.served.get(number, now)
        return self.copy_with(
            served=served, rejected=tuple(other for other in self.rejected if other != number)
        )

    def keep_latest(self, count: int) -> Self:
        """Return a copy of this state in which only the `count` versions that served most recently can be
        rolled back to.
        """
        if len(self.served) <= count:
            return self
        served = dict([*self.served.items()][-count:])
        return self.copy_with(
            served=served, rejected=tuple(number for number in self.rejected if number in served)
        )

    def mark_applied(self, options: ServiceSpec) -> Self:
        """Record `options` as applied without starting a deployment for them. During a deployment, they
        count as applied when it succeeds, or at once if the current version already has their changes.
        """
        if options == self.baseline[0]:
            return self
        if (running := self.running) is None or running.has_failed:
            return self.copy_with(applied=options)
        is_serving = config_merge.completes_change(self.applied, options, get_spec(self.current_version))
        desired = self.copy_with(applied=options) if is_serving else self
        return desired.record(running.update(running.since, options=options))

    def begin(self, new: ServiceVersion, stage: DeploymentStage, now: datetime, **fields: Any) -> Self:
        """Return a copy of this state with a new deployment from the current version to `new`."""
        id = self.deployments[-1].id + 1 if self.deployments else 1
        record = Deployment(
            id=id, stage=stage, since=now, started_at=now, old=self.current, new=new.number, **fields
        )
        record = record.with_summary(self.current_version, new)

        records = (*self.deployments, record)
        if record.is_config and self._retries_interrupted_change(new):
            records = (*records[:-2], records[-2].update(now, included_in=id), record)
        return self.copy_with([new], deployments=records[-MAX_DEPLOYMENTS:])

    def _retries_interrupted_change(self, new: ServiceVersion) -> bool:
        """Return whether the last deployment is a configuration change that a shutdown has interrupted, and
        `new` includes it. Its `apply` may still be waiting for the outcome.
        """
        return any(
            last.is_config
            and last.cause == RollbackCause.SHUTDOWN
            and config_merge.includes_changes(self.baseline[1], self.get_version(last.new), new)
            for last in self.deployments[-1:]
        )

    def withdraw(self, record: Deployment, reason: str) -> Self:
        """Return a copy of this state without its newest deployment, `record`, whose request was refused for
        `reason`. The deployment's ID and version number can be used again.
        """
        change = self.change
        if change is not None and change.is_waiting_for(record.id):
            change = change.fail(reason)
        deployments = tuple(
            other.update(other.since, included_in=None) if other.included_in == record.id else other
            for other in self.deployments[:-1]
        )
        return self.copy_with(deployments=deployments, change=change).copy_with(last_version=record.new - 1)

    def start_rollout(
        self, record: Deployment, new: ServiceVersion, now: datetime, *, is_baked: bool
    ) -> Self:
        """Return a copy of this state in which the prepared deployment `record` starts replacing replicas.
        Any deployment that was already running is ended.

        Args:
            new: The version to roll out, with its image or folder resolved.
            is_baked: Whether the canaries of the already running deployment have served for their full bake
                time. If so, that deployment ends as done instead of superseded.
        """
        desired = self
        if (running := self.running) is not None:
            ending: dict[str, Any] = {"stage": DeploymentStage.ROLLED_BACK}
            if running.is_rolling_forward and (is_baked or running.is_manual_rollback):
                ending = {"stage": DeploymentStage.DONE}
            elif running.is_rolling_forward:
                candidate = self.get_version(running.new)
                is_included = config_merge.includes_changes(self.current_version, candidate, new)
                ending["included_in"] = record.id if is_included else None
                ending.update(reason=f"superseded by version {record.new}", cause=RollbackCause.SUPERSEDED)
            desired = self.record(running.update(now, **ending))
        record = record.update(now, stage=DeploymentStage.REPLACING, old=desired.current)
        record = record.with_summary(desired.current_version, new)
        controls = desired.controls.inherit(new, filter(None, (self.baseline[1], desired.current_version)))
        return desired.copy_with([new], controls=controls).record(record)

    def record(self, record: Deployment) -> Self:
        """Return a copy of this state in which `record` replaces the deployment with the same ID.

        If the deployment has ended without failing, the current version and the applied spec are updated too.
        No other method changes the current version. A configuration change ends with its deployment.
        """
        changes: dict[str, Any] = {}
        if record.stage is DeploymentStage.ROLLING_BACK and record.old is None:
            record = record.update(record.since, stage=DeploymentStage.ROLLED_BACK)
            changes.update(members=(), applied_replicas=0)
        if record.get_outcome() != "pending":
            if not record.has_failed:
                is_done = record.stage is DeploymentStage.DONE
                current, former = (record.new, record.old) if is_done else (record.old, record.new)
                changes.update(current=current, is_rolled_back=record.is_manual_rollback)
                changes.update(applied=record.options or self.applied)
                if not record.is_manual_rollback:
                    changes.update(recovery="")
                if record.is_manual_rollback and former in self.served and former not in self.rejected:
                    changes.update(rejected=(*self.rejected, former))
            record = record.update(record.since, options=None)
            if record.started_at and not record.ended_at:
                record = record.update(record.since, ended_at=record.since)
        deployments = tuple(record if other.id == record.id else other for other in self.deployments)
        desired = self.copy_with(deployments=deployments, **changes)
        if record.get_outcome() != "pending":
            desired = desired._follow_ended_deployment(record)
        if record.is_manual_rollback and (chosen := changes.get("current")) and chosen in self.served:
            # A later deployment may take over before any replica runs the version that the user chose.
            return desired.mark_served(chosen, record.since)
        return desired

    def roll_back(self, to: int | None, key: str, now: datetime, service: str) -> Self:
        """Return a copy of this state in which a rollback has started.

        A deployment in progress is reversed. Otherwise the service returns to version `to`, or to
        `rollback_target` if `to` is None.

        Args:
            key: The command's idempotency key, or an empty string.
            service: The service name, for error messages.

        Raises:
            BadRequestError: There is no such version.
            ConflictError: A deployment is running, and `to` is not the version that it replaces.
        """
        last, manual = self.latest, {"reason": MANUAL_ROLLBACK_REASON, "cause": RollbackCause.MANUAL}
        if (
            last is not None
            and last.is_rolling_forward
            and last.is_manual_rollback
            and to in (None, last.new)
        ):
            return self.record(last.update(now, keys=(*last.keys, key)))  # It is already in progress.
        if last is not None and last.stage is DeploymentStage.DONE:
            to = self._check_rollback_target(to, service)
            can_undo = to == last.old and not last.is_manual_rollback
        else:
            can_undo = last is not None and last.stage is not DeploymentStage.ROLLED_BACK
        if last is not None and can_undo and to in (None, last.old):
            last = last.update(now, rollback_keys=(*last.rollback_keys, key))
            if last.stage is DeploymentStage.ROLLING_BACK:  # The command joins that rollback.
                return self.record(last)
            desired, last = self._keep_start_timeouts(last.old)._abort_change(last)
            if last.stage is DeploymentStage.PREPARING:  # It ends once its command has stopped.
                return desired.record(last.update(now, **manual))
            return desired.record(last.update(now, stage=DeploymentStage.ROLLING_BACK, **manual))
        if last is not None and last.get_outcome() == "pending":
            advice = "wait for it to finish" if last.cause else "wait for it to finish, or roll it back first"
            raise ConflictError(
                f"the deployment of version {last.new} is running; {advice}",
                code=ErrorCode.DEPLOYMENT_IN_PROGRESS,
            )
        number = self._check_rollback_target(to, service)
        desired = self._keep_start_timeouts(number)
        target = desired.get_version(number)
        pace = {"batch": last.batch if last else DEFAULT_BATCH_SIZE, "canary": 100, "bake": 0.0}
        return desired.begin(target, DeploymentStage.REPLACING, now, keys=(key,), **manual, **pace)

    def _keep_start_timeouts(self, number: int | None) -> Self:
        """Return a copy of this state in which version `number` has the timeouts of the current version."""
        current = self.current_version
        if number is None or current is None:
            return self
        return self.copy_with([copy_start_timeouts(self.get_version(number), current.spec)])

    def _check_rollback_target(self, to: int | None, service: str) -> int:
        """Return the number of the version to roll back to, or raise `BadRequestError`."""
        others = [number for number in self.served if number != self.current]
        if (target := self.rollback_target if to is None else to) is not None and target in others:
            return target
        if to is not None:
            why = ", because it is the current version" if to == self.current else ""
            raise BadRequestError(
                f"cannot roll back to version {to}{why}; available versions: "
                f"{', '.join(map(str, others)) or 'none'}",
                code=ErrorCode.UNKNOWN_VERSION,
            )
        detail = f"all replicas are at version {self.current}" if self.deployments else "nothing was deployed"
        if self.current is None and self.deployments:
            detail = "the service has no version yet"
        elif self.is_rolled_back:
            detail = f"a user already rolled back to version {self.current}"

        message = f"nothing to roll back: {detail}"
        if others:
            command = Command("versions", service=service)
            message = Message(f"{message}; to choose a version, pass one from `", command, "`")
        raise BadRequestError(message, code=ErrorCode.NO_PREVIOUS_VERSION)

    # Configuration changes

    def list_held_controls(self) -> list[str]:
        """Return the keys of the access controls that the configuration has dropped and the current version
        still has. While a change is running, they are about to go, so none is listed.
        """
        if self.change is None or self.change.stage is ChangeStage.RUNNING:
            return []
        enforced = self.controls.applied if self.current is None else self.controls.get(self.current)
        held = select_dropped_access(self.change.controls, enforced)
        return [name.replace("_", "-") for name in held]

    def with_change(self, change: ConfigChange | None) -> Self:
        return self.model_copy(update={"change": change})

    def finish_change(self) -> Self:
        """Return a copy of this state in which the change has ended, as the current version decides. If it is
        done, its spec and its access controls count as applied.
        """
        if self.change is None:
            return self
        current = self.current_version
        change = self.change.finish(current)
        if change.stage is not ChangeStage.DONE:
            return self.with_change(change)
        retained = [version.number for version in self.versions]
        controls = self.controls.apply(change.controls, retained, self.serving_versions)
        if current is not None and get_code_field(current) in change.fields:
            # The user has named the running code together with these controls. An unrelated edit releases
            # nothing, because the configuration may have been written for newer code than a rollback left.
            controls = controls.release(current.number)
        return self.model_copy(update={"change": change, "controls": controls, "applied": change.spec})

    def _follow_ended_deployment(self, record: Deployment) -> Self:
        change = self.change
        if change is None or change.stage is ChangeStage.DONE:
            return self
        if change.is_waiting_for(record.id):
            if record.cause == RollbackCause.SHUTDOWN:  # The next start deploys the change.
                return self.with_change(change.wait_for(None))
            if record.has_failed:
                reason = f"version {record.new} has failed: {record.reason}"
                return self.with_change(change.fail(reason, record.id))
            return self.finish_change()
        if change.stage is ChangeStage.RUNNING or record.has_failed or not self.current:
            return self
        # `deploy` can supply what a failed or aborted change lacks, including a first version. A change that
        # edits no field has failed for a reason that no version removes.
        lacked_version = bool(change.fields) or change.stage is ChangeStage.ABORTED or not record.old
        is_supplied = lacked_version and not change.list_missing_fields(self.current_version)
        return self.finish_change() if is_supplied else self

    def _abort_change(self, record: Deployment) -> tuple[Self, Deployment]:
        """Return this state and `record` as they are once a user has reversed that deployment.

        The edits that the deployment carries count as applied, so that nothing deploys them again.
        """
        change = self.change
        if change is not None and change.is_waiting_for(record.id):
            return self.with_change(change.abort()), record
        if not record.is_config:
            return self, record.update(record.since, options=None)
        if change is not None and self.applied is not None and record.options is not None:
            # The deployment belongs to an earlier change, and has outlasted the failure of this one.
            change = change.inherit_abort(config_merge.diff_fields(self.applied, record.options))
        return self.with_change(change), record

    def copy_with(self, versions: Iterable[ServiceVersion] = (), **fields: Any) -> Self:
        """Return a copy of this state with `fields` updated and `versions` added. A version is dropped unless
        it is current, can be rolled back to, or is used by a member or by the latest or running deployment.
        """
        desired = self.model_copy(update=fields)
        known = {version.number: version for version in (*self.versions, *versions)}
        referenced = {desired.current, *desired.served, *(member.version for member in desired.members)}
        recent = desired.deployments[-2 if desired.preparing else -1 :]  # A preparation may be withdrawn.
        for record in filter(None, (*recent, desired.running)):
            referenced |= {record.old, record.new}
        retained = tuple(version for number, version in known.items() if number in referenced)
        last_version = max([desired.last_version, *(version.number for version in retained)])
        return desired.model_copy(update={"versions": retained, "last_version": last_version})
