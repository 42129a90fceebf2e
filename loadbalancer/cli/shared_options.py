"""Option helpers that several commands share."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click

from loadbalancer.api.defaults import ENV_PREFIX


def env_option_kwargs(variable: str, help_text: str, **attributes: Any) -> dict[str, Any]:
    """Return the keyword arguments for an option that can also be set by an environment variable.

    Args:
        variable: The variable's name without the `LB_` prefix.
        help_text: The option's help text.
        attributes: Additional arguments for `click.option`.
    """
    name = ENV_PREFIX + variable
    return {"envvar": name, "help": f"{help_text} [env: {name}]", **attributes}


@dataclass(frozen=True)
class ImageBuild:
    """The arguments of a `docker build`. Each of `args` is `NAME=VALUE`, or `NAME` for this shell's value."""

    context: Path
    dockerfile: Path | None = None
    target: str | None = None
    args: Sequence[str] = ()


@dataclass(frozen=True)
class ArtifactOptions:
    """The options of `deploy` that select what to upload."""

    image: str | None = None
    push: bool = False
    build: Path | None = None
    folder: Path | None = None
    include: Sequence[str] = ()
    exclude: Sequence[str] = ()
    dry_run: bool = False
    dockerfile: Path | None = None
    target: str | None = None
    build_args: Sequence[str] = ()

    @property
    def has_upload(self) -> bool:
        return bool(self.push or self.build or self.folder)

    def validate(self) -> None:
        """Raise `click.UsageError` if the options contradict each other."""
        if self.folder is not None and (self.image or self.push or self.build):
            raise click.UsageError(
                "--folder is for process replicas, and cannot be combined with an image, --push or --build"
            )
        if self.folder is None and (self.include or self.exclude):
            raise click.UsageError("--include and --exclude apply only to --folder")
        if self.build is None and (self.dockerfile or self.target or self.build_args):
            raise click.UsageError("--dockerfile, --target and --build-arg apply only to --build")
        if self.push and not (self.image or self.build):
            raise click.UsageError("--push needs the name of an image, as in `deploy shop:2 --push`")
