"""Membership for replicas that run without a load balancer.

    python -m server likes
    python -m server likes --join http://127.0.0.1:5000

The first replica acts as the coordinator: it distributes the member list and removes dead members. It gives
the cluster token to joining replicas, so it accepts joins only from the local machine. If it restarts, it
finds the others through `saved_members`.
"""

import asyncio
import json
import secrets
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from urllib.error import HTTPError, URLError
from urllib.request import ProxyHandler, Request, build_opener

import aiohttp
import msgspec

from server.cluster.members import Member, Members
from server.replicated.saved_members import MemberFile, SavedMembers
from server.services import ServiceConfigError

JOIN_PATH = "/cluster/join"
CHECK_INTERVAL_SECONDS = 0.5
"""Interval between health checks of the members."""
MAX_MISSED_HEARTBEATS = {"starting": 60, "up": 6}
"""For each member state, how many consecutive heartbeats a member may miss before it is removed."""
REQUEST_TIMEOUT_SECONDS = 2.0


class MembershipCoordinator:
    """Maintains the member list and distributes it to all members.

    Args:
        own_member: The coordinator's own entry. Its address is learned from the first join request.
        token: The cluster token.
        set_members: Applies a list to the local replica.
        file: Where to save each version of the list, or None to save nothing.
    """

    def __init__(
        self,
        own_member: Member,
        token: str,
        set_members: Callable[[Members], Awaitable[None]],
        file: MemberFile | None = None,
    ) -> None:
        self._members = [own_member]
        self._token = token
        self._set_members = set_members
        self._file = file
        self._version = 1
        self._acked_versions: dict[str, int] = {}
        """For each member, the version of the member list that it has acknowledged."""
        self._missed_heartbeats: dict[str, int] = {}
        self._member_count = 1

    def resume(self, saved: SavedMembers) -> None:
        """Continue the member list of an earlier process, with this replica in place of that process."""
        self._version = saved.version
        self._member_count = saved.member_count

        own_member = replace(self._members[0], address=saved.coordinator.address)
        self._update_members([own_member, *saved.others])

    def join(self, own_address: str, port: int) -> dict[str, str]:
        """Add a local replica to the member list. Return its new `hostname` and the cluster's `token`.

        Args:
            own_address: The address at which the new replica reached the coordinator.
            port: The port on which the new replica will listen.
        """
        self._member_count += 1
        self._members[0] = replace(self._members[0], address=own_address)
        hostname, address = f"Server-{self._member_count}", f"127.0.0.1:{port}"
        member = Member(hostname, secrets.token_hex(8), address, "starting", self._member_count)
        self._update_members([*self._members, member])
        return {"hostname": hostname, "token": self._token}

    def _update_members(self, members: list[Member]) -> None:
        self._members = members
        self._version += 1

        if self._file is not None:
            saved = SavedMembers(self._token, self._version, self._member_count, members[0], (*members[1:],))
            self._file.save(saved)

    async def run(self) -> None:
        """Send heartbeats and each new version of the member list to the members, until cancelled."""
        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=None)) as session:
            while True:
                await asyncio.gather(*(self._check_member(session, member) for member in self._members[1:]))
                if self._version > 1:
                    await asyncio.gather(
                        *(self._send_member_list(session, member) for member in self._members)
                    )
                await asyncio.sleep(CHECK_INTERVAL_SECONDS)

    async def _check_member(self, session: aiohttp.ClientSession, member: Member) -> None:
        status = 0
        with suppress(aiohttp.ClientError, TimeoutError):
            async with (
                asyncio.timeout(REQUEST_TIMEOUT_SECONDS),
                session.get(f"http://{member.address}/heartbeat") as response,
            ):
                status = response.status
        self._missed_heartbeats[member.id] = 0 if status else self._missed_heartbeats.get(member.id, 0) + 1
        state = "up" if status == 200 else member.state
        if self._missed_heartbeats[member.id] > MAX_MISSED_HEARTBEATS[member.state]:
            self._update_members([other for other in self._members if other.id != member.id])
        elif state != member.state:
            updated = replace(member, state=state)
            self._update_members([updated if other.id == member.id else other for other in self._members])

    async def _send_member_list(self, session: aiohttp.ClientSession, member: Member) -> None:
        version = self._version
        if self._acked_versions.get(member.id) == version:
            return
        members = Members(version, member.hostname, tuple(self._members))
        if member.id == self._members[0].id:
            await self._set_members(members)
            self._acked_versions[member.id] = version
            return
        headers = {"Authorization": f"Bearer {self._token}"}
        with suppress(aiohttp.ClientError, TimeoutError):
            url = f"http://{member.address}/cluster/members"
            body = msgspec.json.encode(members)
            async with (
                asyncio.timeout(REQUEST_TIMEOUT_SECONDS),
                session.put(url, data=body, headers=headers) as response,
            ):
                if response.status == 200:
                    self._acked_versions[member.id] = version


async def find_survivors(saved: SavedMembers | None) -> SavedMembers | None:
    """Return a saved member list without the replicas that have ended, or None if there is none to rejoin."""
    if saved is None:
        return None

    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=None)) as session:
        # The same command may have been started twice. This process then fails to listen on the port, and
        # must not take the members away from the one that does.
        if await _is_running(session, saved.coordinator, saved.token):
            return None

        others = [member for member in saved.others if await _is_running(session, member, saved.token)]

    return replace(saved, others=tuple(others)) if others else None


async def _is_running(session: aiohttp.ClientSession, member: Member, token: str) -> bool:
    url, headers = f"http://{member.address}/cluster/state", {"Authorization": f"Bearer {token}"}
    try:
        async with asyncio.timeout(REQUEST_TIMEOUT_SECONDS), session.get(url, headers=headers) as response:
            return response.status == 200
    except TimeoutError:
        # A slow replica still has its data. If it never responds, its missed heartbeats remove it.
        return True
    except aiohttp.ClientError:
        return False


def join_cluster(url: str, port: int) -> tuple[str, str]:
    """Join the cluster whose coordinator is at `url`, as a replica that will listen on `port`.

    Return the hostname that the coordinator assigned to this replica, and the cluster token.

    Raises:
        ServiceConfigError: The coordinator is unreachable or rejected the request.
    """
    body = json.dumps({"port": port}).encode()
    try:
        request = Request(url.rstrip("/") + JOIN_PATH, body, {"Content-Type": "application/json"})  # noqa: S310

        # The coordinator is on this machine, and the proxy of `http_proxy` must not see the cluster token.
        with build_opener(ProxyHandler({})).open(request, timeout=10) as response:
            message = json.load(response)["message"]
        return message["hostname"], message["token"]
    except HTTPError as error:
        reason = f"it responded with {error.code}; only the first standalone replica accepts joins"
    except (URLError, OSError, ValueError, KeyError, TypeError) as error:
        reason = str(getattr(error, "reason", error))
    raise ServiceConfigError(f"--join {url}: {reason}")
