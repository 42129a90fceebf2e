"""Users, and reloads that change access controls."""

import signal

from loadbalancer.config.settings import Settings
from tests.support.control.rig import ControlPlaneRig
from tests.support.middleware_rig import make_user_entry

EVE, BOB = make_user_entry("eve", "e"), make_user_entry("bob", "b")


def get_active_settings(world: ControlPlaneRig, service: str = "shop") -> Settings:
    """Return the options that the proxy uses, and that workers and standbys receive."""
    return world.lb.directory.services[service].service.settings


async def reload(world: ControlPlaneRig, how: str, text: str | None = None) -> None:
    """Bring the configuration file in by `sighup`, or by one of the restarts of `World`."""
    if how == "sighup":
        if text is not None:
            world.file.write_text(text)
        world.lb.signal(signal.SIGHUP)
    else:
        await world.restart(how, text)
    await world.settle()
