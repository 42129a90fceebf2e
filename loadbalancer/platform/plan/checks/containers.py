"""Says which data would leave a site with its containers, and how to keep it. No I/O."""

import json
import re
import shlex
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import chain, count
from pathlib import PurePath
from typing import NamedTuple

from loadbalancer.api.advice import advise_on_discarding
from loadbalancer.api.commands import Command
from loadbalancer.api.consent import Cost
from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.api.findings import Finding, Kind
from loadbalancer.api.problems import Remedy
from loadbalancer.artifacts.folders.file_kinds import DATABASE_DIRECTORY_MARKERS, FileKind
from loadbalancer.config.service_config import ServiceConfig
from loadbalancer.config.values.data_paths import is_covered
from loadbalancer.config.values.mounts import list_data_mounts, parse_mount
from loadbalancer.fleet.model.container_data import MOVE_DIRECTORY, ContainerData, NewVolume, WrittenFile
from loadbalancer.platform.plan.checks.advice import (
    MAX_LISTED_PATHS,
    list_paths,
    warn_of_own_files,
)
from loadbalancer.platform.plan.checks.move_script import format_copy, format_move
from loadbalancer.platform.state.config_file import UNKNOWN_FILE


@dataclass(frozen=True, slots=True)
class DataSettings:
    """What a service's configuration says about its data after a step.

    Args:
        volumes: The value of `volume`.
        disposable: The value of `disposable`, or None if that key has no effect on the step.
        to_seed: The volumes that the step starts with the containers' files, or None if the backend cannot do
            that.
        is_compose: Whether the configuration is a Compose file.
        previous: The value of `volume` before the step.
        autoscaled_to: The value of `max-replicas` if the step leaves the containers to autoscaling, instead
            of removing them.
        is_project: Whether `up` deploys the service, and not `apply`.
        create_volumes: The command with which Compose creates the service's volumes. It is set only if no
            load balancer runs the containers, and so none can pause their requests.
        existing_volumes: The names that a new volume must not get, because it would then start with no copy.
        workers: The names of the containers that keep writing while the service's requests are paused.
    """

    volumes: Sequence[str] = ()
    disposable: Collection[str] | None = None
    to_seed: Sequence[NewVolume] | None = None
    is_compose: bool = False
    previous: Sequence[str] = ()
    autoscaled_to: int | None = None
    is_project: bool = True
    create_volumes: str = ""
    existing_volumes: Collection[str] = ()
    workers: Collection[str] = ()

    def make_deploy_command(self, *options: str) -> Command:
        return Command("up", options) if self.is_project else Command("apply", [*options, UNKNOWN_FILE])


class InspectedContainers(NamedTuple):
    """The arguments of `check_containers`."""

    service: str
    containers: Sequence[ContainerData] = ()
    settings: DataSettings = DataSettings()


def find_autoscaling_limit(old: ServiceConfig | None, new: ServiceConfig) -> int | None:
    """Return `max-replicas` if `new` turns autoscaling on or lowers its minimum, and otherwise None."""
    before, after = old.operation.autoscaling_limits if old else None, new.operation.autoscaling_limits
    if after is None or (before is not None and before[0] <= after[0]):
        return None
    return after[1]


def check_containers(
    service: str,
    containers: Sequence[ContainerData],
    settings: DataSettings | None = None,
    loss: str = "that the site would lose",
) -> Iterator[Finding]:
    """Yield the notes about containers that are about to leave.

    Args:
        containers: In the order of the replicas, starting with the web process.
        loss: The words that follow "data".
    """
    settings = settings or DataSettings()

    # Autoscaling keeps a container with data, so visitors miss it only if they can reach another replica.
    cost: Cost | None = "data" if settings.autoscaled_to != 1 else None

    for problem, is_remote in {
        container.problem: container.is_remote for container in containers if container.problem
    }.items():
        message = f"cannot check for data {loss}: {problem}"
        remedy = (
            'if the engine was busy, the next check may succeed; if no file matters, add "*" to disposable'
        )
        yield Finding(
            Kind.LEAVES_FILES,
            service,
            message,
            [] if is_remote else [remedy],
            cost=None if is_remote else cost,
        )

    for volume in settings.to_seed or ():
        yield from _describe_seeding(service, volume, containers)
        yield from _check_copy(service, volume, settings)

    if with_data := [container for container in containers if container.files]:
        summary = _describe_loss(with_data, loss)
        if settings.autoscaled_to is not None:
            summary = _describe_autoscaled_data(with_data, settings.autoscaled_to)

        files = [file for container in with_data for file in container.files]
        remedies = [_advise_on_keeping(service, with_data, settings), _advise_on_discarding(files, settings)]
        yield Finding(Kind.DELETES_FILES, service, summary, remedies, cost=cost)


def _describe_seeding(
    service: str, volume: NewVolume, containers: Sequence[ContainerData]
) -> Iterator[Finding]:
    name, target, _ = volume.mount
    message = f"the running version restarts once to mount the volume {name}"
    if volume.replicas:
        message += f", which starts with the files in {target} of {list_paths(volume.replicas)}"
    yield Finding(Kind.NOTICE, service, message)

    for container in containers:
        if code := [path for path in container.code_directories if path in volume.directories]:
            message = (
                f"the volume {name} also gets the files that the running image has in {target}, and hides "
                "those of the new image and of every later one; keep code out of that directory"
            )

            # A volume over the whole program would make this deployment succeed with the old code.
            hides_program = is_covered(PurePath(container.working_directory), code)
            yield Finding(Kind.SEEDS_DATA, service, message, cost="data" if hides_program else None)
            return


def _check_copy(service: str, volume: NewVolume, settings: DataSettings) -> Iterator[Finding]:
    """Yield a question for whatever a new volume would lack, or would get although it is kept elsewhere."""
    name, target, _ = volume.mount

    def ask(text: str, *remedies: str) -> Finding:
        return Finding(Kind.SEEDS_DATA, service, text, remedies, cost="data")

    if volume.conflicts is None:
        yield ask(
            f"cannot compare the replicas' files in {target}; if one has other contents at the same path, "
            f"the site will lack all its files, which go to the volume {name}-HOSTNAME instead"
        )
    for replica, path in (volume.conflicts or {}).items():
        yield ask(
            f"{replica} has other contents in {path} than another replica, so the site would lack all its "
            f"files in {target}, which go to the volume {name}-{replica} instead; to merge them, first "
            f"delete or rename that file in {replica}"
        )

    # The engine's archive of a directory includes what is mounted inside it, such as a secret.
    for mount in map(parse_mount, settings.volumes):
        is_inside = PurePath(target) in PurePath(mount.target).parents
        if is_inside and mount.source and mount.target in volume.mounted:
            yield ask(
                f"the volume {name}, and so each backup, would also get a copy of {mount.source}, which is "
                f"mounted at {mount.target}; no write is lost, but if that is a secret or large, first mount "
                f"it outside {target}"
            )

    # The running version keeps a mount inside the new volume, and so writes to it even after the copy.
    planned = {parse_mount(text).target for text in settings.volumes}
    for mount in list_data_mounts(settings.previous):
        is_inside = PurePath(target) in PurePath(mount.target).parents
        if is_inside and mount.source and mount.is_writable and mount.target not in planned:
            yield ask(
                f"the volume {name} would lack what is written to {mount.source} during the deployment",
                Remedy(
                    "to keep visitors from writing meanwhile, run",
                    Command("pause", ["--maintenance"], service),
                    settings.make_deploy_command("--yes"),
                    Command("resume", service=service),
                ),
            )


def _describe_autoscaled_data(containers: Sequence[ContainerData], max_replicas: int) -> str:
    effect = "will never stop a replica with such data"
    if max_replicas > 1:
        effect += ", and the replicas that it adds will lack these files"
    return f"{_describe_loss(containers, 'that is in no volume')}; autoscaling {effect}"


def _describe_loss(containers: Sequence[ContainerData], loss: str) -> str:
    paths = {_format_path(file): file.directory for container in containers for file in container.files}

    # The first ten of hundreds of collected assets would say less than their directory does.
    if len(paths) > MAX_LISTED_PATHS:
        paths = {f"{directory}/" if directory else path: directory for path, directory in paths.items()}

    names = list(dict.fromkeys(container.name for container in containers))
    subject = list_paths(names) + (" has" if len(names) == 1 else " have")
    return f"{subject} written data {loss}: {list_paths(list(paths))}"


def _format_path(file: WrittenFile) -> str:
    if file.kind in (FileKind.UPLOAD, FileKind.DECLARED) and file.directory is not None:
        return f"{file.directory}/"
    return str(file.path)


def _advise_on_discarding(files: Sequence[WrittenFile], settings: DataSettings) -> str:
    """Return the remedy with the line that declares the files disposable."""
    if settings.disposable is None:
        return ""

    entries = map(_choose_disposable_entry, files)
    return advise_on_discarding(settings.disposable, entries, is_compose=settings.is_compose)


def _choose_disposable_entry(file: WrittenFile) -> str:
    if file.kind is FileKind.DATABASE and file.path.name in DATABASE_DIRECTORY_MARKERS:
        return f"{file.path.parent}/"

    # The entry must also match the next upload, which will have another name.
    if file.kind is FileKind.UPLOAD and file.directory is None and file.path.suffix:
        return str(file.path.with_name(f"*{file.path.suffix}"))
    return _format_path(file)


def _advise_on_keeping(service: str, containers: Sequence[ContainerData], settings: DataSettings) -> Remedy:
    # The copy ends with `--yes`, so it must wait until every other file has a volume too.
    files = [
        file for container in containers for file in container.files if file.kind is not FileKind.DECLARED
    ]
    among_code = [file for file in files if file.directory is None]
    directories = set(map(_choose_place, files))
    outermost = sorted(path for path in directories if not is_covered(path, directories - {path}))

    # A volume is a directory, so one at the path of a file would keep the container from starting.
    paths = {file.path for file in among_code}
    volumes = [text for text in settings.volumes if PurePath(parse_mount(text).target) not in paths]
    settings = replace(settings, volumes=volumes)

    # Each copy by hand goes to the top of a mount.
    key, added = _add_volumes(service, sorted(directories) if settings.is_compose else outermost, settings)

    moved = dict.fromkeys(f"{_choose_place(file)}/" for file in among_code)
    edits = [f"make the program use {', '.join(moved)}"] if moved else []
    if settings.to_seed is None and not settings.is_compose:
        # The nodes of a Swarm have their own containers and volumes.
        steps = ["copy it out with `docker cp`", *([f"set {key}"] if added else []), *edits]
        remedy = Remedy(f"to keep it, {', '.join(steps)}, deploy with --yes, and copy it into the new task")
    elif not (files or settings.is_compose) and _list_workers(containers, settings):
        remedy = _advise_on_new_volumes(service, containers, settings)
    elif not files or (settings.is_compose and not added):
        remedy = _advise_on_copy(service, containers, settings, edits)
    elif settings.is_compose:
        # Only then is it known which name Compose gives the volume.
        steps = [_describe_compose_volumes(added), *edits]
        remedy = Remedy(
            f"to keep it, {', '.join(steps)}, and run `up`, which then says how to copy the files"
        )
    elif among_code:
        remedy = _advise_on_move(service, containers, key, settings.make_deploy_command())
    else:
        advice = "to keep it, deploy with this volume, which starts with these files"
        remedy = Remedy(advice, key, settings.make_deploy_command())

    with_code = {path for container in containers for path in container.code_directories}
    return warn_of_own_files(remedy, [f"{path}/" for path in outermost if path in with_code])


def _choose_place(file: WrittenFile) -> PurePath:
    return file.directory or file.path.parent / MOVE_DIRECTORY


def _add_volumes(
    service: str, directories: Sequence[PurePath], settings: DataSettings
) -> tuple[str, list[str]]:
    """Return the line that has a volume at each of `directories`, and the entries that are new in it."""
    # A named volume may already have the data, as after a failed attempt. Only an anonymous one gives way.
    mounts = {volume: parse_mount(volume) for volume in settings.volumes}
    kept = {
        text: mount
        for text, mount in mounts.items()
        if mount.source or PurePath(mount.target) not in directories
    }
    added: list[str] = []
    for path in directories:
        if all(PurePath(mount.target) != path for mount in kept.values()):
            taken = {*settings.existing_volumes, *(parse_mount(volume).source for volume in (*kept, *added))}
            added.append(f"{_choose_volume_name(service, path, taken)}:{path}")
    return f"volume = {json.dumps([*kept, *added], ensure_ascii=False)}", added


def _describe_compose_volumes(mounts: Sequence[str]) -> str:
    """Return the edit that adds these mounts. Compose refuses a volume that the file does not declare."""
    declared = " and ".join(f"`{parse_mount(mount).source}:`" for mount in mounts)
    return (
        f"add {json.dumps(mounts, ensure_ascii=False)} to the service's `volumes` and {declared} to the "
        "top-level `volumes`"
    )


def _list_workers(containers: Sequence[ContainerData], settings: DataSettings) -> list[str]:
    return [container.name for container in containers if container.name in settings.workers]


def _advise_on_new_volumes(
    service: str, containers: Sequence[ContainerData], settings: DataSettings
) -> Remedy:
    """Return the line that replaces the mounts which get no copy by new volumes.

    Only the load balancer can keep a worker, such as a database, stopped during the copy.
    """
    places = {_choose_place(file) for container in containers for file in container.files}
    others = [text for text in settings.volumes if PurePath(parse_mount(text).target) not in places]

    # A volume that the user has moved to such a place stays where it was, so that no data leaves with it.
    replaced = {parse_mount(text).source for text in settings.volumes if text not in others}
    others += [text for text in settings.previous if parse_mount(text).source in replaced]

    key, _ = _add_volumes(service, sorted(places), replace(settings, volumes=others))
    advice = "only a new volume starts with these files, so to keep them, deploy with this line"
    return Remedy(advice, key, settings.make_deploy_command())


def _advise_on_copy(
    service: str, containers: Sequence[ContainerData], settings: DataSettings, edits: Sequence[str]
) -> Remedy:
    """Return the steps that fill the mounts which get no copy, before any visitor can find them empty."""
    sources = {PurePath(mount.target): mount.source for mount in map(parse_mount, settings.volumes)}

    copies = []
    for container in containers:
        places = {file.directory for file in container.files}
        copies += [
            format_copy(container.name, path, source) for path, source in sources.items() if path in places
        ]

        among_code = _group_patterns([file for file in container.files if file.directory is None])
        for directory, patterns in among_code.items():
            source = sources[directory / MOVE_DIRECTORY]
            copies.append(format_copy(container.name, directory, source, patterns))

    advice = f"nothing is copied into the new mount, so to keep the data, {' and '.join([*edits, 'run'])}"
    deploy = settings.make_deploy_command("--yes")
    if settings.create_volumes:
        stop = shlex.join(["docker", "stop", *(container.name for container in containers)])
        advice += " this, with the arguments that you gave to `up`"
        return Remedy(advice, settings.create_volumes, stop, *copies, deploy)

    if workers := _list_workers(containers, settings):
        advice += f" this once nothing makes {list_paths(workers)} write, because a pause stops no worker"

    pause, resume = Command("pause", ["--maintenance"], service), Command("resume", service=service)
    return Remedy(advice, pause, *copies, deploy, resume)


def _group_patterns(files: Sequence[WrittenFile]) -> dict[PurePath, dict[str, None]]:
    """Return the shell patterns that match the files, by directory."""
    names: dict[PurePath, dict[str, None]] = {}
    for file in files:
        # The pattern for a database also matches its journals.
        pattern = f"{shlex.quote(file.path.name)}*"
        if file.kind is FileKind.UPLOAD and file.path.suffix:
            pattern = f"*{shlex.quote(file.path.suffix)}"
        names.setdefault(file.path.parent, {})[pattern] = None
    return names


def _advise_on_move(service: str, containers: Sequence[ContainerData], key: str, deploy: Command) -> Remedy:
    """Return the steps that move files out of the code, in each container that has some."""
    moves = []
    for container in containers:
        if names := _group_patterns([file for file in container.files if file.directory is None]):
            script = " && ".join(format_move(directory, patterns) for directory, patterns in names.items())
            moves.append(Command("exec", ["--replica", container.name, "--", "sh", "-c", script], service))

    among_code = (file for container in containers for file in container.files if file.directory is None)
    places = ", ".join(dict.fromkeys(f"{_choose_place(file)}/" for file in among_code))

    # Maintenance mode keeps visitors from writing to the old place meanwhile.
    return Remedy(
        f"a volume cannot keep a file that lies among the code, so change the program to use {places}, set "
        f"`{key}`, and run",
        Command("pause", ["--maintenance"], service),
        *moves,
        deploy,
        Command("resume", service=service),
    )


def _choose_volume_name(service: str, directory: PurePath, taken: Collection[str]) -> str:
    """Name a volume after its directory, or after the whole path if that name is taken."""
    words = (re.sub(r"[^a-zA-Z0-9]+", "-", text).strip("-") for text in (directory.name, str(directory)))
    short, full = (f"{service or DEFAULT_SERVICE}-{word or 'data'}" for word in words)
    names = chain((short, full), (f"{full}-{number}" for number in count(2)))
    return next(name for name in names if name not in taken)
