"""Explains the commands that an image's entry point may never run. No I/O.

A container passes its command to the entry point as arguments. A wrapper script runs them. But an entry point
that is the server itself ignores them, so a release command or a worker becomes a second server.
"""

import shlex

from loadbalancer.config.image_record import ImageRecord
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.config.values.command_line import mask_program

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


def list_new_workers(spec: ServiceSpec, running: ServiceSpec) -> list[str]:
    """Return the process types that `spec` adds, and that have no entry point of their own."""
    added = (process for process in spec.processes if running.get_process(process.name) is None)
    return [process.name for process in added if process.entrypoint is None]


def describe_workers(names: list[str], spec: ServiceSpec, image: ImageRecord | None) -> str:
    """Return a note if these process types would run the server instead of their commands, or else ""."""
    if not _starts_server(spec, image):
        return ""
    return (
        f"the image's entry point, {_find_program(spec, image)}, starts the server, and gets the command of "
        f'{", ".join(names)} only as arguments; to run that command itself, add entrypoint = "" to its table'
    )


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
