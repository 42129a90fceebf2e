"""Explains the configuration keys from their declarations, for `help KEY` and the configuration reference."""

import textwrap
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

import click
from pydantic.fields import FieldInfo

from loadbalancer.api.advice import cite_page
from loadbalancer.cli.project.code import BuildTable, FolderTable
from loadbalancer.config.options.cron import CronOptions
from loadbalancer.config.options.global_options import GlobalOptions
from loadbalancer.config.options.process import ProcessOptions
from loadbalancer.config.options.route_tables import RouteTableOptions
from loadbalancer.config.options.routes import ROUTE_FIELDS
from loadbalancer.config.options.service_options import ServiceOptions
from loadbalancer.config.settings import (
    FLAG_OPTIONS,
    is_repeatable,
    list_choices,
    resolve_field,
    to_env_name,
    to_option_name,
)
from loadbalancer.config.values.traits import Guide, NeedsBackend, SetByUp, find_trait


@dataclass(frozen=True, eq=False)
class Table:
    """A place in a configuration file that holds keys.

    Args:
        fields: The declaration of each key.
        first_line: The line above each example, which shows where the key belongs.
        prefix: What tells these keys apart from a service's keys of the same name.
    """

    fields: Mapping[str, FieldInfo]
    first_line: str
    prefix: str = ""


ROUTES = Table(ROUTE_FIELDS, "[service.shop]")
SERVICE = Table(ServiceOptions.model_fields, "[service.shop]")
BUILD = Table(BuildTable.model_fields, "[service.shop.build]", "build.")
FOLDER = Table(FolderTable.model_fields, "[service.shop.folder]", "folder.")
PROCESS = Table(ProcessOptions.model_fields, "[service.shop.process.mail]", "process.TYPE.")
CRON = Table(CronOptions.model_fields, "[service.shop.cron.nightly]", "cron.JOB.")
ROUTE_TABLE = Table(RouteTableOptions.model_fields, '[service.shop.route."/admin"]', "route.PATH.")
GLOBAL = Table(GlobalOptions.model_fields, "# server.toml")

TABLES = (ROUTES, SERVICE, BUILD, FOLDER, PROCESS, CRON, ROUTE_TABLE, GLOBAL)


@dataclass(frozen=True)
class Key:
    """A configuration key. `name` is the name of its field."""

    table: Table
    name: str
    field: FieldInfo

    @property
    def title(self) -> str:
        return self.table.prefix + to_option_name(self.name).removeprefix("--")

    @property
    def examples(self) -> list[str]:
        return [f"{self.table.first_line}\n{lines}" for lines in self.field.examples or ()]

    @property
    def guide(self) -> str | None:
        guide = find_trait(self.field, Guide)
        return guide.path if guide else None

    @property
    def backends(self) -> tuple[str, ...]:
        """The backends to which the key is limited. The tuple is empty if it works with all of them."""
        requirement = find_trait(self.field, NeedsBackend)
        return requirement.backends if requirement else ()

    @property
    def choices(self) -> tuple[str, ...]:
        return list_choices(self.field)

    @property
    def default(self) -> str | None:
        """The default as text, or None if the key is required, or is unset or false by default."""
        value = self.field.default
        if self.field.is_required() or value is False or value in (None, "", (), {}):
            return None
        if value is True:
            return "true"
        return f"{value:g}" if isinstance(value, float) else str(value)


def list_keys(*tables: Table) -> list[Key]:
    """Return the keys that a user can write in these tables."""
    return [
        Key(table, name, field)
        for table in tables
        for name, field in table.fields.items()
        if not find_trait(field, SetByUp)
    ]


def find_keys(subject: str) -> list[Key]:
    """Return the keys that a subject of `help` names, such as `--bake`, `cron.JOB.timeout` or `build`."""
    *parents, last = subject.removeprefix("--").split(".")
    keys = list_keys(*TABLES)
    named = [key for key in keys if key.name == resolve_field(last)]

    if parents:
        return [key for key in named if key.table.prefix.startswith(f"{parents[0]}.")]

    # `memory` means the service's key and not that of a process type, but `schedule` needs no prefix.
    unprefixed = [key for key in named if not key.table.prefix]
    nested = [key for key in keys if key.table.prefix.startswith(f"{last}.")]
    return [*(unprefixed or named), *nested]


def format_keys(ctx: click.Context, keys: list[Key]) -> str:
    """Return the description, the examples and the facts of each key, for a terminal."""
    formatter = ctx.make_formatter()

    for key in keys:
        with formatter.section(key.title):
            # Click would break a line inside a name such as `stop-timeout`.
            description = textwrap.fill(
                key.field.description or "", formatter.width - 2, break_on_hyphens=False
            )
            formatter.write(textwrap.indent(description, "  ") + "\n\n")

            for example in key.examples:
                formatter.write(textwrap.indent(example, "      ") + "\n\n")

            for label, text in _list_facts(key):
                formatter.write(f"  {label + ':':10}{text}\n")

    return formatter.getvalue().rstrip()


def _list_facts(key: Key) -> Iterator[tuple[str, str]]:
    if key.choices:
        yield "Values", ", ".join(key.choices)
    if key.default:
        yield "Default", key.default
    if key.backends:
        yield "Backends", ", ".join(key.backends)

    if key.table in (SERVICE, GLOBAL) and key.name in FLAG_OPTIONS:
        takes_several = is_repeatable(key.field)
        yield "Flag", f"serve {to_option_name(key.name)}" + (" (repeatable)" if takes_several else "")
        yield "Variable", to_env_name(key.name) + (" (one value per line)" if takes_several else "")

    if key.guide:
        yield "Guide", cite_page(f"docs/{key.guide}")
