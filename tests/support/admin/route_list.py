"""Lists the routes of the real admin applications."""

import asyncio
import random
from contextlib import closing
from unittest import mock

from quart import Quart

from loadbalancer.app.control_plane import ControlPlane
from loadbalancer.app.hot_restart.lifecycle import ProcessLifecycle
from loadbalancer.config.services import Configuration, ServiceSettings
from loadbalancer.config.settings import Settings
from loadbalancer.platform.control.process_context import BalancerProcessContext
from loadbalancer.proxy.services.registry import ServiceRegistry
from loadbalancer.util.shutdown import ShutdownController


def list_admin_routes():
    """Return `METHOD RULE` for each route of each application that a load balancer process builds."""
    with mock.patch.object(Quart, "__init__", autospec=True, side_effect=Quart.__init__) as created:
        asyncio.run(_build_applications())

    rules = [rule for call in created.call_args_list for rule in call.args[0].url_map.iter_rules()]
    return {f"{method} {rule.rule}" for rule in rules for method in rule.methods - {"HEAD", "OPTIONS"}}


async def _build_applications():
    settings, rng = Settings(), random.Random(0)
    configuration = Configuration(settings, (ServiceSettings("default", settings),), mock.Mock())
    with closing(ShutdownController()) as shutdown:
        context = BalancerProcessContext(configuration, settings, ServiceRegistry((), rng), shutdown, rng)
        lifecycle = ProcessLifecycle(context, (), mock.Mock())
        await lifecycle._switch.close()
        ControlPlane(context, mock.Mock(), open_storage=mock.Mock(), standby_demand=mock.Mock())
