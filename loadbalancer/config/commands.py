"""Applies the rule of `values.shell` to every command among a service's options. No I/O."""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import cache
from typing import Any, TypeVar

from pydantic import BaseModel

from loadbalancer.config.options.middleware import to_key
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.config.settings import GLOBAL_OPTIONS, Settings
from loadbalancer.config.values.shell import add_shell, has_shell_comment, needs_shell
from loadbalancer.config.values.shell_syntax import (
    has_comment,
    has_continued_line,
    has_several_lines,
    join_lines,
)
from loadbalancer.config.values.traits import HoldsCommand, collect_traits

Options = TypeVar("Options", bound=BaseModel)

NO_SHELL_PROBLEM = (
    "has shell syntax, but gets further arguments, and so runs without a shell; put that word in single "
    "quotes, or move the command into a script"
)

_JOINED_LINES_PROBLEM = (
    "has several lines, which run as a single command, because an earlier release has stored it without a "
    "shell; after `up`, `apply` or an edit, each line runs on its own, which needs no fix unless a line "
    "continues; end such a line with a backslash"
)

_COMMENT_PROBLEM = (
    "passes a word with # to its program, as in the earlier release that has stored it, but would now get a "
    "shell, in which that word starts a comment; put the word in single quotes, or remove the comment"
)

_CONTINUED_LINE_PROBLEM = (
    "is continued with a backslash, and its program gets that line break in an argument, because an earlier "
    "release has stored it that way; `up` or `apply` joins the lines, and so does an edit"
)

_Path = tuple[str, ...]
"""The field names that lead to a command, such as `("cron", "dump", "command")`."""


def add_shells(settings: Settings) -> Settings:
    """Return `settings` with a shell for each command that needs one.

    A refused command stays as it is, because a stored one must start. `check_commands` reports it.
    """
    changes = {}
    for path, command in _iter_commands(settings):
        with suppress(ValueError):
            changes[path] = _add_shell(settings, path, command)
    return _replace(settings, changes)


def check_commands(settings: Settings) -> Iterator[tuple[str, str]]:
    """Yield the key and the problem of each command that lacks the shell that it needs."""
    for path, command in _iter_commands(settings):
        try:
            _add_shell(settings, path, command)
        except ValueError as error:
            yield _format_key(path), str(error)
        else:
            yield from _check_stored_syntax(path, command)


def check_stored_commands(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    """Like `check_commands`, for the lines and comments in a version that a rollback may have restored."""
    for path, command in _iter_commands(spec):
        yield from _check_stored_syntax(path, command)


def _check_stored_syntax(path: _Path, command: str) -> Iterator[tuple[str, str]]:
    # Only a stored command has these problems, because `add_shell` joins the lines or quotes them.
    if has_several_lines(join_lines(command)):
        yield _format_key(path), _JOINED_LINES_PROBLEM
    elif has_continued_line(command):
        yield _format_key(path), _CONTINUED_LINE_PROBLEM
    elif has_comment(command):
        yield _format_key(path), _COMMENT_PROBLEM


def _format_key(path: _Path) -> str:
    return ".".join((*path[:-1], to_key(path[-1])))


def keep_stored_commands(options: Options, stored: Options) -> Options:
    """Return `options` without each shell that is a command's only difference from the `stored` options.

    An earlier release has stored such a command, and a start must not take its shell for an edit.
    """
    new = dict(_iter_commands(options))
    changes = {}
    for path, command in _iter_commands(stored):
        with suppress(ValueError):
            if new.get(path) in {add_shell(command, may_be_arguments=value) for value in (False, True)}:
                changes[path] = command
    return _replace(options, changes)


def check_new_comments(options: Options, stored: Options) -> Iterator[tuple[str, str]]:
    """Like `check_commands`, for each stored command whose new shell would take arguments for a comment."""
    new = dict(_iter_commands(options))
    for path, command in _iter_commands(stored):
        if has_comment(command) and has_shell_comment(new.get(path, "")):
            yield _format_key(path), _COMMENT_PROBLEM


def _add_shell(settings: Settings, path: _Path, command: str) -> str:
    if path[-1] != "entrypoint":
        may_be_arguments = path in (("command",), ("before",)) and settings.effective_backend() != "process"
        return add_shell(command, may_be_arguments=may_be_arguments)

    if needs_shell(command):
        raise ValueError(NO_SHELL_PROBLEM)
    return add_shell(command, may_be_arguments=True)  # This only joins continued lines.


def _iter_commands(options: BaseModel, path: _Path = ()) -> Iterator[tuple[_Path, str]]:
    for name in _list_command_options(type(options)):
        if command := getattr(options, name):
            yield (*path, name), command

    for inner_path, table in _iter_tables(options):
        yield from _iter_commands(table, inner_path)


def _iter_tables(options: BaseModel) -> Iterator[tuple[_Path, BaseModel]]:
    """Yield the process types and the cron jobs. Options hold them by name, and a spec in sequences."""
    if isinstance(options, ServiceSpec):
        yield from ((("process", process.name), process) for process in options.processes)
        yield from ((("cron", job.name), job) for job in options.cron)
    else:
        for kind in ("process", "cron"):
            yield from (((kind, label), table) for label, table in getattr(options, kind, {}).items())


@cache
def _list_command_options(model: type[BaseModel]) -> list[str]:
    return [name for name in collect_traits(model, HoldsCommand) if name not in GLOBAL_OPTIONS]


def _replace(options: Options, changes: Mapping[_Path, str]) -> Options:
    for path, command in changes.items():
        update: dict[str, Any] = {path[-1]: command}
        if len(path) > 1:
            tables = getattr(options, path[0])
            update = {path[0]: tables | {path[1]: tables[path[1]].model_copy(update=update)}}
        options = options.model_copy(update=update)
    return options
