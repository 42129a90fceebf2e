"""What a change can cost a site, and how a request consents to that.

An item is a kind of cost for one service, as in `shop:data`. It names no file, so an upload between the
question and the answer does not void the answer. In a request, a kind alone stands for every service.
"""

from collections.abc import Iterable
from typing import Literal, get_args

Cost = Literal["data", "web_process", "access"]
COSTS: tuple[Cost, ...] = get_args(Cost)

FULL_CONSENT = ",".join(COSTS)

_CONSEQUENCES: dict[Cost, str] = {
    "data": "take data off the site",
    "web_process": "remove the web process",
    "access": "open something that is protected",
}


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


def describe_costs(costs: Iterable[Cost]) -> str:
    """Return the words that follow "this would"."""
    found = set(costs)
    return " and ".join(_CONSEQUENCES[cost] for cost in COSTS if cost in found)
