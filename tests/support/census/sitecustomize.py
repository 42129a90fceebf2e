"""Makes a process count what it holds when it gets `SIGNAL`, and write that into `TEST_CENSUS_FOLDER`."""

import importlib
import os
import signal
import sys

SIGNAL = signal.SIGVTALRM

FOLDER_VARIABLE = "TEST_CENSUS_FOLDER"

LIMITS = {
    "admin.idempotency.MAX_CACHED_RESPONSES": 10,
    "admin.server.IDLE_TIMEOUT_SECONDS": 5.0,
    "backends.docker.containers.watcher.MAX_UNMATCHED_EXITS": 2,
    "platform.jobs.runner.MAX_FINISHED_JOBS": 2,
    "platform.state.desired.MAX_DEPLOYMENTS": 3,
    "platform.status.crash_suspects._MAX_RECENT_CRASHES": 2,
    "telemetry.event_stream.MAX_EVENT_HISTORY": 10,
    "telemetry.repeated_warnings.PERIOD_SECONDS": 1.0,
}
"""With these lower limits, each history is full and each idle connection is closed at the first count."""


def _lower_limits():
    for path, limit in LIMITS.items():
        module_name, _, name = path.rpartition(".")
        module = importlib.import_module(f"loadbalancer.{module_name}")
        assert hasattr(module, name), path
        setattr(module, name, limit)


def _write_census(*_):
    import asyncio
    import functools
    import gc
    import json
    from collections import Counter

    gc.unfreeze()

    # These caches have limits that no test reaches.
    for each in gc.get_objects():
        if type(each) is functools._lru_cache_wrapper and each.cache_parameters()["maxsize"]:
            each.cache_clear()

    gc.collect()
    kinds = Counter(type(each) for each in gc.get_objects())
    counts = {f"{kind.__module__}.{kind.__qualname__}": count for kind, count in kinds.items()}
    counts["tasks"] = len(asyncio.all_tasks())
    counts["admin connections"] = sum(task.get_name() == "connection" for task in asyncio.all_tasks())
    counts["descriptors"] = len(os.listdir("/dev/fd"))

    path = os.path.join(os.environ[FOLDER_VARIABLE], str(os.getpid()))
    with open(f"{path}.part", "w") as file:
        json.dump(counts, file)
    os.rename(f"{path}.part", path)


if __name__ == "sitecustomize":
    signal.signal(SIGNAL, _write_census)
    if "serve" in sys.orig_argv:
        _lower_limits()
