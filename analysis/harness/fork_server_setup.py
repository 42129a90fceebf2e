"""Does the work that is the same for all load balancers once, in the fork server."""

import gc
from importlib import import_module

from analysis.harness.url_builders import defer_url_builders

MODULES = (
    "loadbalancer.app.docker_session",
    "loadbalancer.app.main",
    "loadbalancer.app.process_session",
    "loadbalancer.app.swarm_session",
    "loadbalancer.cli.commands.root",
    "loadbalancer.cli.early_bind",
    "loadbalancer.cli.main",
    "loadbalancer.config.loader.last_good",
    "encodings.idna",
)


def _fill_caches() -> None:
    """Compute the dashboard's compressed files, the ring's slot table and the options of `serve`."""
    from loadbalancer.admin.endpoints.dashboard import load_assets
    from loadbalancer.cli.commands.root import serve
    from loadbalancer.routing.placement import Unshared

    load_assets()
    Unshared([1])
    _ = serve.params


# Imports create many objects and no garbage.
gc.disable()
try:
    for module in MODULES:
        import_module(module)
    defer_url_builders()
    _fill_caches()
finally:
    # Otherwise, garbage collection in a child would touch, and so copy, every page of the imported modules.
    gc.freeze()
    gc.enable()
