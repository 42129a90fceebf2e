"""Describes the built-in load balancing policies, for the options, the warnings and the dashboard."""

from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Final, Literal

from loadbalancer.routing.policy_file import PolicyFile

PolicyName = Literal[
    "consistent-hash",
    "round-robin",
    "weighted-round-robin",
    "random",
    "least-connections",
    "power-of-two",
    "peak-ewma",
    "prequal",
]


@dataclass(frozen=True, slots=True)
class PolicyInfo:
    """What the rest of the program needs to know about a policy.

    Args:
        name: The value of `--policy`, or the name of a policy file without its directory.
        summary: What the policy does. It completes a sentence that begins with the name.
        uses_ring: Whether `--ring` and `--load-factor` apply.
        uses_weights: Whether a larger weight can bring more requests. Weight 0 works with every policy.
    """

    name: str
    summary: str
    uses_ring: bool = False
    uses_weights: bool = False


_ROWS: Final = (
    PolicyInfo("consistent-hash", "keeps each user on one replica", uses_ring=True, uses_weights=True),
    PolicyInfo("round-robin", "takes the replicas in turn, however slow they are"),
    PolicyInfo(
        "weighted-round-robin",
        "takes the replicas in turn, in proportion to their weights",
        uses_weights=True,
    ),
    PolicyInfo("random", "picks any replica, however slow it is"),
    PolicyInfo("least-connections", "picks the replica with the fewest open requests"),
    PolicyInfo("power-of-two", "picks the less busy of two random replicas"),
    PolicyInfo("peak-ewma", "prefers the replicas that have recently responded fastest"),
    PolicyInfo("prequal", "prefers a fast replica among those that are not busy"),
)

POLICIES: Final[Mapping[str, PolicyInfo]] = MappingProxyType({row.name: row for row in _ROWS})
"""The built-in policies by name. The default comes first."""


def describe_policy(policy: str | PolicyFile) -> PolicyInfo:
    """Return the description of a value of `--policy`.

    Raises:
        ValueError: No built-in policy has this name.
    """
    if isinstance(policy, PolicyFile):
        return PolicyInfo(policy.name, "routes with your own function", uses_weights=True)

    if policy not in POLICIES:
        raise ValueError(f"unknown policy {policy!r}; choose one of {', '.join(POLICIES)}")
    return POLICIES[policy]
