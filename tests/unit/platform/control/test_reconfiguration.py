"""A reconfigured service equals one that was started with the new configuration."""

import re
from collections import deque
from collections.abc import Mapping
from enum import Enum
from functools import cache, partial
from itertools import product
from pathlib import PurePath
from typing import Any

import pytest
from yarl import URL

from loadbalancer.snapshot_publisher import SnapshotSwitch
from loadbalancer.telemetry.metrics import ServiceMetrics
from tests.support.control.options import OPTIONS
from tests.support.control.rig import ControlPlaneRig, run_scenario, service_table

HOSTS = (b"shop", b"store", b"www.shop", b"old.shop")
SCALARS = (str, bytes, int, float, type(None), Enum, re.Pattern, URL, PurePath)

IGNORED_ATTRIBUTES = {"__dict__", "_key", "_updated_at", "_started_at", "_listed_at"}
"""`_key` is the random key of the password cache, and the last three are creation times."""
IGNORED_ATTRIBUTES.add("__pydantic_fields_set__")  # It says how a value was built, not what it is.

FULL = {name: value for name, (value, _) in OPTIONS.items()} | {"replicas": 2}
"""A service with every option, so that each change leaves all other options in place."""

REQUIRED_BY = {
    "upstream_protocol": ("heartbeat_grpc",),
    "rate_limit": ("rate_burst",),
    "forward_auth": ("forward_auth_header", "forward_auth_ignores_path"),
    "target_concurrency": ("min_replicas", "scale_window", "panic_window", "sleep_after"),
}


def without(name: str) -> dict[str, Any]:
    removed = (name, *REQUIRED_BY.get(name, ()))
    return {option: value for option, value in FULL.items() if option not in removed}


# `--pull` only affects the next deployment, so the running containers rightly keep the old value.
VARIANTS = {f"no {name}": without(name) for name in FULL if name != "pull"} | {
    "other host": FULL | {"host": "store"},
    "second host": FULL | {"host": ["shop", "store"]},
    "other redirect": FULL | {"redirect_host": ["old.shop"]},
    "other rate": FULL | {"rate_limit": "3/s"},
    "other network": FULL | {"allow": ["192.0.2.0/24"]},
    "path": FULL | {"path": "/api"},
    "stripped path": FULL | {"path": "/api", "strip_path": True},
}


def flatten(value: Any, path: str, ancestors: tuple[int, ...] = ()) -> dict[str, Any]:
    """Return the scalars in an object graph by their paths, so that new attributes are compared as well."""
    if isinstance(value, SCALARS):
        return {path: value}
    if id(value) in ancestors:
        return {}
    if isinstance(value, Mapping):
        children = {repr(key): item for key, item in value.items()}
    elif isinstance(value, set | frozenset):
        children = dict(enumerate(sorted(value, key=repr)))  # type: ignore[arg-type]
    elif isinstance(value, list | tuple | deque):
        children = dict(enumerate(value))  # type: ignore[arg-type]
    elif isinstance(value, SnapshotSwitch | ServiceMetrics) or callable(value):
        children = {}  # The rotation and the counters are meant to outlive a change.
    elif type(value).__module__.startswith("loadbalancer."):
        slots = [name for cls in type(value).__mro__ for name in getattr(cls, "__slots__", ())]
        names = {*slots, *getattr(value, "__dict__", ())}
        children = {name: getattr(value, name, None) for name in names - IGNORED_ATTRIBUTES}
    else:
        children = {}
    flat = {path: type(value).__name__}
    for name, child in children.items():
        flat |= flatten(child, f"{path}.{name}", (*ancestors, id(value)))
    return flat


def capture_state(world: ControlPlaneRig) -> dict[str, Any]:
    controller, services = world.controllers["shop"], world.lb.directory.build_router(None)
    snapshot = controller.pool.snapshot
    container = world.lb.backends["shop"].container("shop-1")
    state = {
        "services": services.services,
        "routes": [services.find(host, path) is not None for host, path in product(HOSTS, (b"/", b"/api"))],
        "fleet": controller.service.effective_config,
        "health check": controller._prober._config,
        "version": controller.pool.running_spec,
        # An edit of the start timeout keeps the containers, which have started already.
        "container": container.version.spec.model_copy(update={"start_timeout": 0}),
        "scaling": getattr(controller.pool.autoscaler._policy, "options", None),
        "rotation": (type(snapshot.policy).__name__, snapshot.limit, snapshot.upstreams[0].weight),
    }
    # Each scenario has its own configuration file.
    folder = str(world.file.parent)
    return {path: str(value).replace(folder, "") for path, value in flatten(state, "").items()}


@cache
def state_after_start(text: str) -> dict[str, Any]:
    state: dict[str, Any] = {}

    async def start(world: ControlPlaneRig) -> None:
        await world.start(text)
        await world.settle()
        state.update(capture_state(world))

    run_scenario(start)
    return state


@pytest.mark.sampled(20)
@pytest.mark.slow
@pytest.mark.parametrize("variant", VARIANTS)
def test_change_and_its_reversal_leave_no_stale_state(variant: str) -> None:
    original, changed = service_table("shop", **FULL), service_table("shop", **VARIANTS[variant])
    expected = {text: state_after_start(text) for text in (changed, original)}

    async def reconfigure(world: ControlPlaneRig, first: str) -> None:
        await world.start(first)
        capture_state(world)  # This builds everything that is cached on first use.
        for text, state in expected.items():
            assert (await world.apply(text))["failures"] == []
            await world.settle()
            actual = capture_state(world)
            differences = {
                path: (actual.get(path), state.get(path)) for path, _ in actual.items() ^ state.items()
            }
            assert not differences

    run_scenario(partial(reconfigure, first=original))
