"""What a change can cost a site, and how a request consents to that.

An item is a kind of cost for one service, as in `shop:data`. It names no file, so an upload between the
question and the answer does not void the answer. In a request, a kind alone stands for every service.
"""

from typing import Literal, get_args

Cost = Literal["data", "web_process", "access"]
COSTS: tuple[Cost, ...] = get_args(Cost)

FULL_CONSENT = ",".join(COSTS)


def format_item(service: str | None, cost: Cost) -> str:
    return f"{service}:{cost}" if service else cost


def accepts(consent: str, service: str | None, cost: Cost) -> bool:
    """Return whether the parameter `consent` lists a cost for a service."""
    return not {cost, format_item(service, cost)}.isdisjoint(consent.split(","))


def allows_exposure(consent: str) -> bool:
    """Return whether the parameter `consent` lets a protected process listen beyond loopback.

    No plan can foresee that, so consent for a single service does not cover it.
    """
    return "access" in consent.split(",")
