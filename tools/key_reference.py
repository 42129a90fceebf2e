"""Writes the tables of keys in the configuration reference. Run it as `python -m tools.key_reference`.

Each table replaces what stands between `<!-- keys: NAME -->` and `<!-- end -->`. The prose around it stays.
"""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Literal, get_args, get_origin

from pydantic.fields import FieldInfo

from loadbalancer.cli.project.code import BuildTable, FolderTable
from loadbalancer.config.cron_options import CronOptions
from loadbalancer.config.global_options import GlobalOptions
from loadbalancer.config.key_kinds import REQUEST_OPTIONS, KeyKind, get_kind
from loadbalancer.config.loader.service_tables import ROUTE_FIELDS, SERVICE_FIELDS
from loadbalancer.config.middleware_options import MiddlewareOptions
from loadbalancer.config.option_traits import FileOnly, Versioned, find_trait
from loadbalancer.config.process_options import ProcessOptions
from loadbalancer.config.service_options import ServiceOptions
from loadbalancer.config.settings import BACKEND_OPTIONS, RENAMED_OPTIONS, is_repeatable, to_option_name
from tools.markdown import escape_prose

PAGE = Path(__file__).parent.parent / "docs/reference/configuration.md"

Fields = Mapping[str, FieldInfo]

_TABLE = re.compile(r"^<!-- keys: (\w+) -->\n.*?^<!-- end -->$", re.DOTALL | re.MULTILINE)


def group_keys() -> dict[str, Fields]:
    """Return the declarations of all keys of the file, by the name of their table on the page."""
    service: dict[str, dict[str, FieldInfo]] = {}
    for name, field in ServiceOptions.model_fields.items():
        if name in SERVICE_FIELDS:
            service.setdefault(_choose_table(name, field), {})[name] = field
    return {
        "global": GlobalOptions.model_fields,
        "routes": ROUTE_FIELDS,
        **service,
        "build": BuildTable.model_fields,
        "folder": FolderTable.model_fields,
        "process": ProcessOptions.model_fields,
        "cron": CronOptions.model_fields,
    }


def update_page(text: str) -> str:
    """Return the text of the page with current tables.

    Raises:
        ValueError: The page does not have exactly one place for each table.
    """
    tables = group_keys()
    if sorted(_TABLE.findall(text)) != sorted(tables):
        raise ValueError(f"the page needs one `<!-- keys: NAME -->` for each of {', '.join(tables)}")
    return _TABLE.sub(lambda match: _format_table(match[1], tables[match[1]]), text)


def _choose_table(name: str, field: FieldInfo) -> str:
    if name in MiddlewareOptions.model_fields:
        return "middleware"
    if name in BACKEND_OPTIONS and "process" not in BACKEND_OPTIONS[name].backends:
        return "containers"
    if name in REQUEST_OPTIONS:
        return "requests"

    # `start-timeout` is a key of operation, but readers look for it beside the health checks.
    is_part_of_spec = get_kind(name) is KeyKind.VERSION or find_trait(field, Versioned) is not None
    return "version" if is_part_of_spec else "service"


def _format_table(title: str, fields: Fields) -> str:
    rows = [_format_row(name, field) for name, field in fields.items()]
    header = ["| key | default | meaning |", "|---|---|---|"]
    return "\n".join([f"<!-- keys: {title} -->", "", *header, *rows, "", "<!-- end -->"])


def _format_row(name: str, field: FieldInfo) -> str:
    if not field.description:
        raise ValueError(f"the declaration of {name} needs a description")
    meaning = escape_prose(field.description)
    if get_origin(field.annotation) is Literal:
        meaning += ": " + ", ".join(f"`{choice}`" for choice in get_args(field.annotation))
    if is_repeatable(field):
        meaning += "; *many*"
    if find_trait(field, FileOnly):
        meaning += "; *file only*"
    if name in RENAMED_OPTIONS:
        meaning += f"; also accepted as `{name.replace('_', '-')}`"
    return f"| `{to_option_name(name).removeprefix('--')}` | {_format_default(field)} | {meaning} |"


def _format_default(field: FieldInfo) -> str:
    if field.is_required():
        return "required"
    if field.default in (None, "", (), {}):
        return "unset"
    if isinstance(field.default, bool):
        return f"`{str(field.default).lower()}`"
    return f"`{field.default:g}`" if isinstance(field.default, float) else f"`{field.default}`"


if __name__ == "__main__":
    PAGE.write_text(update_page(PAGE.read_text(encoding="utf-8")), encoding="utf-8")
