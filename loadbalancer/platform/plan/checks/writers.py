"""Refuses the changes that would give a single writer a second replica. No I/O.

`fleet.single_writers` says what that is, because `/add` and the autoscaler need it too. A file that lets such
a service autoscale is refused by `config.unsafe_settings`.
"""

from collections.abc import Collection, Iterator, Sequence

from loadbalancer.api.commands import Command
from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.findings import Finding, Kind
from loadbalancer.api.problems import Problem, Remedy
from loadbalancer.config.procfile import lacks_web_line
from loadbalancer.config.service_spec import WEB, ServiceSpec, ServiceVersion, get_spec
from loadbalancer.config.values.mounts import list_data_mounts, list_writable_targets
from loadbalancer.errors import ConflictError
from loadbalancer.fleet.model.replica_set import ReplicaSet
from loadbalancer.fleet.model.update_order import (
    demands_stop_first,
    forbids_second_writer,
    list_declared_data,
)
from loadbalancer.fleet.replica_count import compute_replica_count
from loadbalancer.fleet.single_writers import check_writer_count, make_second_writer_error
from loadbalancer.platform.plan.change import ChangePlan, Edit
from loadbalancer.platform.plan.facts import Switch
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.platform.state.single_writers import (
    START_FIRST_ADVICE,
    describe_added_writers,
    list_single_writers,
    list_types_with_data,
)


def check_edit(_plan: ChangePlan, edit: Edit) -> Sequence[Finding]:
    """Raise `ConflictError` if an edit gives several replicas to a process type that must write alone."""
    if edit.change is None:
        return ()

    desired, options = edit.observed.desired, edit.entry.options
    spec = _predict_spec(get_spec(desired.current_version if desired else None), edit.spec)
    for process, count in count_replicas(edit).items():
        if count <= 1 or process not in spec.process_types or _may_keep_sharing(desired, spec, process):
            continue

        # Several replicas need `stop-first` to pass their anonymous volumes on, and do not share those.
        mounts = list_data_mounts(spec.for_process(process).all_volumes)
        paths = [*options.persist, *list_writable_targets(mounts)]
        if paths and forbids_second_writer(spec, process, options.start_first_types):
            raise make_second_writer_error(process, paths, f"{edit.name}: ")
    return ()


def _predict_spec(old: ServiceSpec, new: ServiceSpec) -> ServiceSpec:
    """Return `new`, without a web process if that is left to a Procfile that has had none."""
    if new.procfile and not new.command and lacks_web_line(old):
        return new.model_copy(update={"has_web": False})
    return new


def count_replicas(edit: Edit) -> dict[str, int]:
    """Return the replica count of each process type. One from `scale` stays, unless `replicas` is edited."""
    desired, options = edit.observed.desired, edit.entry.options
    if desired is None:
        counts = {process.name: process.replicas for process in edit.spec.processes}
    else:
        counts = dict(desired.apply_worker_counts(edit.spec).worker_counts)

    if options.target_concurrency:
        counts[WEB] = options.min_replicas
    elif desired is None or options.replicas != desired.applied_replicas:
        counts[WEB] = options.replicas
    return counts


def _may_keep_sharing(desired: DesiredService | None, spec: ServiceSpec, process: str) -> bool:
    """Return whether the replicas of a process type may share data in `spec`, whatever its `update-order`."""
    if desired and (version := desired.current_version):
        if process in list_single_writers(desired, version.spec):
            return False
        if process in list_types_with_data(desired, version.spec):
            return True

    # The type or its data is new. A service with a web process is rarely a database.
    return spec.has_web


def check_new_types(_plan: ChangePlan, edit: Edit) -> Iterator[Finding]:
    if (desired := edit.observed.desired) and (version := desired.current_version):
        options = edit.entry.options
        yield from _check_added_types(
            edit.name, version.spec, edit.spec, options.persist, options.start_first_types
        )


def check_deployed_types(switch: Switch) -> Iterator[Finding]:
    options = switch.service.replica_set.options
    yield from _check_added_types(
        switch.name, switch.service.spec, switch.target.spec, options.persistent_paths, options.start_first
    )


def _check_added_types(
    name: str, old: ServiceSpec, new: ServiceSpec, persist: Collection[str], start_first: Collection[str]
) -> Iterator[Finding]:
    """Yield a question for each further process type that would open the data of a service's workers.

    In a database's table, a key such as `command` or `host` starts the image's server a second time.
    """
    for process, text in describe_added_writers(old, new, persist, start_first).items():
        if new.procfile and not new.for_process(process).command:
            continue  # Only the preparation of the version reads the Procfile.

        remedy = START_FIRST_ADVICE
        if process == WEB:
            remedy = (
                f"if this is a database, keep its command in process.{old.processes[0].name}.command, and "
                "give the service itself no command, host, path or web"
            )
        yield Finding(Kind.SHARES_DATA, name, text, [remedy], cost="data")


def check_scaling(plan: ChangePlan) -> Sequence[Finding]:
    """Refuse a `scale` in its dry run, before the command has scaled any other process type."""
    for name, change in plan.request.replicas.items():
        if (service := plan.facts.running.get(name)) is not None:
            for process, count in change.counts.items():
                check_writer_count(service.replica_set, process, count)
    return ()


def check_second_process(plan: ChangePlan) -> Iterator[Finding]:
    """Yield a question if the only web process may get a second one, in a folder with undeclared data."""
    edits = {edit.name: edit for edit in plan.edits}

    for name, service in plan.facts.running.items():
        if (edit := edits.get(name)) is None:
            count, folder = plan.request.replicas[name].counts.get(WEB, 0), service.spec.files
        else:
            count, folder = count_replicas(edit).get(WEB, 0), (edit.new_spec or service.spec).files
            if edit.entry.options.target_concurrency and service.replica_set.options.scaling is None:
                count = edit.entry.options.max_replicas

        members = service.replica_set.members()
        if len(members) == 1 < count and folder and members[0].data_folder == folder:
            text = "the only web process has written data to its folder, which a second one could overwrite"
            remedy = "if the data allows several writers, first add it to persist or disposable"
            yield Finding(Kind.SHARES_DATA, name, text, [remedy], cost="data")


def refuse_rollback(switch: Switch) -> Sequence[Finding]:
    """Raise `ConflictError` if a rollback would multiply one of its target's marked single writers."""
    replica_set, desired, target = switch.service.replica_set, switch.service.desired, switch.target

    writers = _list_rollback_writers(replica_set, desired, target)
    marked = desired.single_writers.get(target.number, ())
    names = [name for name in marked if name in writers and _can_scale(replica_set, desired, name)]
    if not names:
        return ()

    replicas = " and ".join(f"{writers[name]} {name} replicas" for name in names)
    problem = Problem(
        f"nothing was rolled back: version {target.number} ran alone with stop-first, and could lose writes "
        f"with the {replicas} that a rollback keeps",
        Remedy("before you roll back, run", _make_scale_command(replica_set.name, names)),
    )
    raise ConflictError(problem, code=ErrorCode.SINGLE_WRITER)


def check_rollback(switch: Switch) -> Iterator[Finding]:
    """Warn where `refuse_rollback` cannot tell whether the target ran alone, or has no way out to offer."""
    replica_set, target = switch.service.replica_set, switch.target
    options = replica_set.options

    for process, count in _list_rollback_writers(replica_set, switch.service.desired, target).items():
        has_data = list_declared_data(target.spec.for_process(process), options.persistent_paths, ())
        if has_data and demands_stop_first(target.spec, process, options.start_first):
            text = f"version {target.number} has stop-first, but will run as {count} {process} replicas"
            remedy: str = "if only one may write to its data, set min-replicas and max-replicas to 1"
            if process != WEB or options.scaling is None:
                command = _make_scale_command(switch.name, [process])
                remedy = Remedy("if only one may write to its data, run", command)
            yield Finding(Kind.SHARES_DATA, switch.name, text, [remedy])


def _list_rollback_writers(
    replica_set: ReplicaSet, desired: DesiredService, target: ServiceVersion
) -> dict[str, int]:
    """Return the count of each process type that would have several replicas after a rollback to `target`."""
    current = desired.current_version
    if current is None or current.shares_replicas_with(target):
        return {}

    writers = {
        process.name: desired.worker_counts.get(process.name, process.replicas)
        for process in target.spec.processes
    }
    if target.spec.has_web and not target.spec.upstream:
        # The count of a deployment that has just ended, or of a running `scale`, may not be in effect yet.
        running = sum(replica.should_run for replica in replica_set.replicas)
        writers[WEB] = max(running, compute_replica_count(desired, replica_set.options))

    return {process: count for process, count in writers.items() if count > 1}


def _can_scale(replica_set: ReplicaSet, desired: DesiredService, process: str) -> bool:
    """Return whether `scale` can set a lasting count now. If not, nothing could lift a refusal."""
    spec = get_spec(desired.current_version)
    if process == WEB and (spec.upstream or replica_set.options.scaling is not None):
        return False
    return process in spec.process_types


def _make_scale_command(service: str, processes: Sequence[str]) -> Command:
    return Command("scale", [f"{service or DEFAULT_SERVICE}.{process}=1" for process in processes])
