"""Finds the settings that are valid, but put a site's data at risk or leave it open. No I/O.

Every new or edited configuration is refused for them, however it arrives. A stored one must still start, so
these checks are no part of validation. They need only what is stored, which lets `status` run them too.

To refuse another mistake, add a key to `_GUARDED_KEYS`, or a check to `list_unsafe_settings`.
"""

import re
from collections.abc import Collection, Iterator
from functools import cache

from pydantic import BaseModel

from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.config.access_controls import RESTRICTING_OPTIONS
from loadbalancer.config.commands import check_commands
from loadbalancer.config.ineffective_controls import check_controls
from loadbalancer.config.lints.placeholders import is_unexpanded_variable
from loadbalancer.config.options.data import DataOptions
from loadbalancer.config.options.middleware import to_key
from loadbalancer.config.options.routes import RouteSettings
from loadbalancer.config.options.static import split_mount
from loadbalancer.config.published_directories import check_own_code
from loadbalancer.config.settings import (
    DOCUMENTED_NAMES,
    GLOBAL_OPTIONS,
    TABLE_OPTIONS,
    Settings,
    resolve_field,
    to_env_name,
)
from loadbalancer.config.static_data import check_static_data
from loadbalancer.config.values.traits import HoldsPairs, collect_traits

_DATA_KEYS = ("volume", *DataOptions.model_fields)

_GUARDED_KEYS = (*_DATA_KEYS, *RESTRICTING_OPTIONS, "admin_token", "metrics_token")
"""The options that must not lose their effect, or show their secret, by standing in the wrong table."""

CONTROL_VARIABLES = {to_env_name(name): to_key(name) for name in RESTRICTING_OPTIONS}
"""The key for each variable of a control. `LB_ADMIN_TOKEN` is missing, because an application may need it."""

_ALLOW_HEADER = re.compile(r"allow:[A-Z, ]*")

_LITERAL_ADVICE = {
    "env": "if you mean a variable, put it into the service's env-file",
    "label": "if you mean a label, give its name a prefix, as in com.example.NAME",
    **dict.fromkeys(("request-header", "response-header"), "if you mean a header, capitalize its name"),
}
"""For each option with pairs, how to write an entry that really has the name of a guarded key."""


def list_unsafe_settings(
    service: str,
    settings: Settings,
    routes: RouteSettings,
    env_sources: Collection[str],
    *,
    is_stray_default: bool,
) -> list[str]:
    """Return a message for each unsafe setting of a service. Each says what to write instead.

    Args:
        env_sources: The variables that were read from an env file, as `NAME` or `PROCESS.NAME`.
        is_stray_default: The result of `services.is_stray_default`.
    """
    owner = "the top level" if service == DEFAULT_SERVICE else f"[service.{service}]"
    problems = [
        *_check_entries(settings, env_sources),
        *_check_static(settings),
        *_check_autoscaled_writer(settings),
        *check_controls(settings, routes),
        *check_commands(settings),
    ]
    if is_stray_default:
        problems += _check_stray_keys(settings)
    return [f"{key} in {owner}: {problem}" for key, problem in problems]


def describe_swallowed_key(table: object) -> str:
    """Return what to do if a table that is no service's has a guarded key, or else an empty string.

    This explains a table that is refused anyway, such as `env` with the list of `persist` as a value.
    """
    keys = filter(_is_guarded, table if isinstance(table, dict) else ())
    return next(map(_advise_on_key, keys), "")


def _is_guarded(key: object) -> bool:
    return key in CONTROL_VARIABLES or (isinstance(key, str) and resolve_field(key) in _GUARDED_KEYS)


def _advise_on_key(key: str) -> str:
    if key in CONTROL_VARIABLES:
        return f"{key} has no effect in this table; set {CONTROL_VARIABLES[key]} among the service's own keys"

    owner = "the top level" if resolve_field(key) in GLOBAL_OPTIONS else "the service's own keys"
    return (
        f"{key} has no effect in this table, which gets every line below its header; move that line up, "
        f"to {owner}"
    )


def _advise_on_reference(variable: str) -> str:
    return (
        f"nothing expands the reference in {variable}, so the program would get that text as the value; to "
        f'take the value from the environment, write env = ["{variable}"], or set it in an env-file; if you '
        "mean that very text, put it into the env-file in single quotes"
    )


def _check_entries(
    options: BaseModel, env_sources: Collection[str], path: str = "", label: str = ""
) -> Iterator[tuple[str, str]]:
    """Yield a problem for each guarded key among the variables, labels and headers of a table, and for each
    variable that has a placeholder for its value.

    Args:
        path: The keys that lead to the table, as in `process.worker.`.
        label: Its name as a prefix in `env_sources`, as in `worker.`.
    """
    for name, separator in _list_pair_options(type(options)):
        option = to_key(DOCUMENTED_NAMES.get(name, name))
        for entry in getattr(options, name) or ():
            key = entry.partition(separator)[0]
            if (name == "env" and label + key in env_sources) or _ALLOW_HEADER.fullmatch(entry):
                continue

            if _is_guarded(key):
                yield path + option, f"{_advise_on_key(key)}; {_LITERAL_ADVICE[option]}"
            elif name == "env" and is_unexpanded_variable(entry):
                yield path + option, _advise_on_reference(key)

    for kind in sorted(TABLE_OPTIONS):
        for name, table in getattr(options, kind, {}).items():
            quoted = f'"{name}"' if "/" in name else name
            yield from _check_entries(table, env_sources, f"{kind}.{quoted}.", f"{name}.")


@cache
def _list_pair_options(model: type[BaseModel]) -> list[tuple[str, str]]:
    return [(name, trait.separator) for name, trait in collect_traits(model, HoldsPairs).items()]


def _check_static(settings: Settings) -> Iterator[tuple[str, str]]:
    directories = [directory for _, directory in map(split_mount, settings.static)]
    for problem in check_static_data(directories, settings.persist, settings.all_volumes):
        yield "static", problem
    for problem in check_own_code(settings, directories):
        yield "static", problem


def _check_autoscaled_writer(settings: Settings) -> Iterator[tuple[str, str]]:
    # With a higher minimum, the replicas share their data from the outset.
    may_multiply = settings.target_concurrency and settings.min_replicas <= 1 < settings.max_replicas
    if may_multiply and settings.update_order == "stop-first" and (paths := settings.data_paths):
        yield (
            "target-concurrency",
            f"autoscaling could add a second writer to {', '.join(paths)}, despite stop-first; set "
            'max-replicas to 1, or if the program supports several writers, update-order to "start-first"',
        )


def _check_stray_keys(settings: Settings) -> Iterator[tuple[str, str]]:
    for name in _DATA_KEYS:
        if getattr(settings, name):
            yield (
                to_key(name),
                "applies only to the service 'default', which runs no program of yours; move it into "
                "[service.NAME]; if you mean 'default', name its image or command at the top level",
            )
