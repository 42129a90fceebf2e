"""The pool's token: a secret with which replicas and their load balancer authenticate each other."""

from collections.abc import Iterable, Mapping

from loadbalancer.util.clock_and_random import new_token

TOKEN_ENV_VAR = "FLEET_TOKEN"  # noqa: S105
"""The environment variable that passes the token to each replica."""


class FleetToken:
    """The secret that a pool's replicas share with their load balancer. A load balancer that adopts running
    replicas also adopts their secret.
    """

    def __init__(self) -> None:
        self._value = new_token(32)
        self.is_for_peers = True
        """Whether the replicas communicate with each other. If not, only the default sample gets the secret,
        with which it authenticates the playground's faults.
        """

    @property
    def value(self) -> str:
        """The secret, which must never be logged."""
        return self._value

    def adopt_newest(self, replicas: Iterable[tuple[str, Mapping[str, str]]]) -> None:
        """Replace this secret with the one in the environment of the newest replica that has one. Nothing
        changes if no replica has one.

        Args:
            replicas: The creation time and the environment of each replica.
        """
        known = [
            (created, environment[TOKEN_ENV_VAR])
            for created, environment in replicas
            if TOKEN_ENV_VAR in environment
        ]
        if known:
            _, self._value = max(known)
