"""Explains the commands that an image's entry point may never run. No I/O.

A container passes its command to the entry point as arguments. A wrapper script runs them. But an entry point
that is the server itself ignores them, so a job or a worker becomes a second server.
"""

import shlex
from collections.abc import Mapping

from loadbalancer.config.image_record import ImageRecord
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.config.values.command_line import mask_program
from loadbalancer.config.values.shell import has_implied_shell

_TIMEOUT_ADVICE = "if it needs longer, increase --before-timeout"

_ENTRY_POINT_ADVICE = (
    "change ENTRYPOINT to CMD in the Dockerfile, or make the key `entrypoint` empty and put the server's "
    "whole command line into `command`"
)


def advise_on_timeout(spec: ServiceSpec, image: ImageRecord | None) -> list[str]:
    """Return the remedies for a command of a deployment that has not ended in time."""
    program = _find_program(spec, image)
    if not program:
        return [_TIMEOUT_ADVICE]

    if _starts_server(spec, image):
        cause = (
            f"the image's entry point, {program}, starts the server, and got the command only as arguments"
        )
        return [f"{cause}; {_ENTRY_POINT_ADVICE}"]

    condition = f"if the entry point, {program}, starts the server instead of the command"
    return [_TIMEOUT_ADVICE, f"{condition}, {_ENTRY_POINT_ADVICE}"]


def has_new_commands(spec: ServiceSpec, running: ServiceSpec) -> bool:
    """Return whether `spec` adds a worker or a cron job that the service's entry point would start."""
    return bool(_list_new_workers(spec, running) or _list_new_cron_jobs(spec, running))


def describe_new_commands(spec: ServiceSpec, running: ServiceSpec, image: ImageRecord | None) -> str:
    """Return a note if the added workers or cron jobs would run the server instead, or else ""."""
    if not _starts_server(spec, image):
        return ""

    workers, jobs = _list_new_workers(spec, running), _list_new_cron_jobs(spec, running)

    # A cron table has no key `entrypoint`. Its remedy also helps the workers.
    advice = _ENTRY_POINT_ADVICE if jobs else 'to run that command itself, add entrypoint = "" to its table'
    return (
        f"the image's entry point, {_find_program(spec, image)}, starts the server, and gets the command of "
        f"{', '.join([*workers, *jobs])} only as arguments; {advice}"
    )


def list_implied_shells(spec: ServiceSpec, job_commands: Mapping[str, str]) -> list[tuple[str, ServiceSpec]]:
    """Return the key of each command that has a shell without an operator, and the spec in which it runs.

    Args:
        job_commands: The commands that the deployment runs, by key.
    """
    commands = {"command": spec.command, **job_commands}
    commands |= {f"cron.{job.name}.command": job.command for job in spec.cron}
    return [(key, spec) for key, command in commands.items() if has_implied_shell(command)] + [
        (f"process.{process.name}.command", spec.for_process(process.name))
        for process in spec.processes
        if has_implied_shell(process.command)
    ]


def describe_implied_shell(key: str, spec: ServiceSpec, image: ImageRecord | None) -> str:
    """Return an error message if an entry point would get the shell of the command `key`, or else ""."""
    program = _find_program(spec, image)
    return program and (
        f"{key} needs a shell, but the entry point, {program}, would get that shell as its arguments; put "
        "single quotes around a word with $, ~, # or a pattern, or, if the entry point runs its arguments, "
        "write sh -c 'exec COMMAND'"
    )


def _list_new_workers(spec: ServiceSpec, running: ServiceSpec) -> list[str]:
    added = (process for process in spec.processes if running.get_process(process.name) is None)
    return [process.name for process in added if process.entrypoint is None]


def _list_new_cron_jobs(spec: ServiceSpec, running: ServiceSpec) -> list[str]:
    known = {job.name for job in running.cron}
    return [job.name for job in spec.cron if job.name not in known]


def _find_program(spec: ServiceSpec, image: ImageRecord | None) -> str:
    """Return the first word of a container's entry point, or "". Its arguments may be secrets."""
    if spec.container_template is not None:
        words = spec.container_template.build_request().get("Entrypoint") or ()
    elif spec.entrypoint is not None:
        words = shlex.split(spec.entrypoint)
    else:
        words = image.entrypoint if image else ()
    return mask_program(words[0]) if words else ""


def _starts_server(spec: ServiceSpec, image: ImageRecord | None) -> bool:
    """Return whether the web process is the image's entry point alone, without any command."""
    if image is None or spec.container_template is not None or spec.entrypoint is not None:
        return False
    return spec.has_web and bool(image.entrypoint) and not (image.has_command or spec.command)
