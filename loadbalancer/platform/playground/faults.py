"""Tells replicas of the default sample to misbehave. `server/faults.py` is the other side.

The pool is not told of a fault, so it has to notice each as it would notice a real one.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Literal

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.errors import ConflictError
from loadbalancer.fleet.model.instance import Instance, InstancePhase
from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.model.shared_secret import FleetToken
from loadbalancer.util.lazy_imports import aiohttp

TIMEOUT_SECONDS = 5.0

Fault = Literal["none", "crash", "freeze", "slow", "fail"]


class FaultClient:
    """Starts, renews and ends faults. A fault belongs to one instance, so a replacement is healthy."""

    def __init__(self, client: aiohttp.ClientSession, token: FleetToken) -> None:
        self._client = client
        self._token = token
        self._faults: dict[Instance, Fault] = {}

    def describe(self) -> list[dict[str, object]]:
        return [
            {"hostname": instance.identity.hostname, "id": instance.id, "fault": fault}
            for instance, fault in self._faults.items()
            if instance.has_served
        ]

    def get_faults(self) -> dict[str, Fault]:
        """Return the faults that still exist, by hostname. A frozen instance may have been replaced."""
        return {
            instance.identity.hostname: fault
            for instance, fault in self._faults.items()
            if instance.has_served
        }

    def get_serving_faults(self) -> dict[str, Fault]:
        """Return the faults of the instances that get new requests, by hostname."""
        return {
            instance.identity.hostname: fault
            for instance, fault in self._faults.items()
            if instance.phase is InstancePhase.SERVING
        }

    async def inject(self, replica: Replica, fault: Fault) -> None:
        """Give a fault to the serving instance. "none" heals all instances, even a sidelined one.

        Raises:
            ConflictError: The replica is not up, or has not accepted the fault.
        """
        if fault == "none":
            await self._heal([instance for instance in replica.instances if instance in self._faults])
            return

        instance = replica.serving_instance
        if instance is None:
            raise ConflictError(
                f"{replica.hostname} is not up; try again when it is", code=ErrorCode.NOT_RUNNING
            )

        await self._send(instance, fault)
        if fault != "crash":
            self._faults[instance] = fault

    async def renew(self) -> None:
        """Repeat each fault, because a replica otherwise heals itself after some seconds."""
        self._faults = {instance: fault for instance, fault in self._faults.items() if instance.has_served}
        await asyncio.gather(*(self._try_send(instance, fault) for instance, fault in self._faults.items()))

    async def heal_all(self) -> None:
        await self._heal(list(self._faults))

    async def _heal(self, instances: list[Instance]) -> None:
        for instance in instances:
            del self._faults[instance]

        # The address of an instance that has stopped may be another program's by now.
        running = [instance for instance in instances if instance.has_served]
        await asyncio.gather(*(self._try_send(instance, "none") for instance in running))

        # Light traffic avoids a replica until its penalty expires, so healing would seem to have no effect.
        for instance in running:
            if instance.upstream is not None:
                instance.upstream.forget_failures()

    async def _try_send(self, instance: Instance, fault: Fault) -> None:
        with suppress(ConflictError):
            await self._send(instance, fault)

    async def _send(self, instance: Instance, fault: Fault) -> None:
        hostname = instance.identity.hostname
        url = f"http://{instance.address}/fault/{fault}"
        headers = {"Authorization": f"Bearer {self._token.value}"}

        try:
            async with (
                asyncio.timeout(TIMEOUT_SECONDS),
                self._client.put(url, headers=headers, allow_redirects=False) as response,
            ):
                status = response.status
        except (aiohttp.ClientError, TimeoutError):
            raise ConflictError(f"{hostname} does not respond; try again in a moment") from None

        if status != 200:
            raise ConflictError(
                f"{hostname} refused the fault with status {status}; restart it, or rebuild its image"
            )
