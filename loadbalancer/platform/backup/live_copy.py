"""Copies the data of each project as of one instant, while its services run.

The data tool first copies everything while the programs run. If the files keep changing, the services that
use them are then frozen, and the tool copies what has changed since. It sends that only after the thaw, so
the freeze never waits for the client.

A whole project shares the instant, because a row in one service's database may refer to a file of another.
"""

from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field

from loadbalancer.artifacts.backup.data_stream import DataTool, Frame
from loadbalancer.artifacts.backup.format import ExternalData
from loadbalancer.artifacts.backup.selection import ServiceData, format_exclusions
from loadbalancer.artifacts.backup.tool_protocol import Message, Root
from loadbalancer.fleet.freeze import FreezeTimeoutError, freeze
from loadbalancer.platform.backup.inventory import locate_links
from loadbalancer.platform.control.service_controller import ServiceController


@dataclass(frozen=True, slots=True, eq=False)
class Source:
    """Data to copy, with the first service that uses it.

    Args:
        node: See `DataLookup`.
        number: The number of its members in the archive.
        users: All services that use it, by name.
    """

    service: str
    controller: ServiceController
    data: ExternalData
    node: str
    number: int
    users: dict[str, ServiceController] = field(default_factory=dict)

    def describe(self, path: str = "") -> str:
        place = f"{path} in " if path else ""
        return f"{self.service}: {place}{self.data.describe()}"

    def format_exclusion(self) -> str:
        return format_exclusions([ServiceData(self.service, self.data)])


def group_by_project(sources: Sequence[Source]) -> list[list[Source]]:
    """Return the sources of each project. Projects that share a volume count as one."""
    groups: list[tuple[set[str], list[Source]]] = []
    for source in sources:
        projects = {controller.project for controller in source.users.values()}
        members = [source]

        for group in [group for group in groups if group[0] & projects]:
            groups.remove(group)
            projects |= group[0]
            members = group[1] + members
        groups.append((projects, members))

    return [members for _, members in groups]


class LiveCopy:
    """One copy of some sources. The methods may raise `LoadBalancerError`.

    Args:
        controllers: All services of the server. Any of them may be waiting for a frozen database.
    """

    def __init__(self, sources: Sequence[Source], controllers: Mapping[str, ServiceController]) -> None:
        self.sources = sources
        self._controllers = controllers
        self._tools: dict[str, DataTool] = {}
        """The tool of each node."""
        self.findings: list[Message] = []
        self.frozen_seconds: dict[str, float] = {}
        self.with_aof: list[Source] = []
        """The sources that have an append-only file of Redis."""

    async def start_tools(self, stack: AsyncExitStack) -> None:
        for source in self.sources:
            for controller in source.users.values():
                stack.enter_context(controller.memory_restarts.postpone())

        for node, sources in _group_by_node(self.sources).items():
            driver = sources[0].controller.backend.backup_driver()
            locations = [source.data.location for source in sources]
            self._tools[node] = await stack.enter_async_context(driver.run_data_tool(locations))

    async def read_frames(self, *, is_live: bool) -> AsyncGenerator[Frame]:
        """Yield the frames with the members. `is_live` is false if the services have been stopped."""
        for project in group_by_project(self.sources):
            by_node = _group_by_node(project)
            tools = [self._tools[node] for node in by_node]

            # The tools of several nodes cannot find a common instant by themselves.
            is_consistent = len(tools) == 1
            for tool, sources in zip(tools, by_node.values(), strict=True):
                await _request_packing(tool, sources, is_live=is_live)
                while not (frame := await tool.read_frame()).is_message:
                    yield frame
                is_consistent &= tool.parse_message(frame)["is_consistent"]

            if not is_consistent:
                await self._copy_frozen(project, tools)

            for tool in tools:
                await tool.request("finish")
                while not (frame := await tool.read_frame()).is_message:
                    yield frame
                result = tool.parse_message(frame)
                self.findings += result["findings"]
                self.with_aof += [self.sources[number] for number in result["with_aof"]]

    async def _copy_frozen(self, sources: Sequence[Source], tools: Sequence[DataTool]) -> None:
        users = {
            name: controller.service.pool.freezer
            for source in sources
            for name, controller in source.users.items()
        }
        others = [
            controller.service.pool.freezer
            for name, controller in self._controllers.items()
            if controller.is_open and name not in users
        ]
        running = [name for name, freezer in users.items() if freezer.list_instances()]

        try:
            async with freeze(list(users.values()), dependents=others) as frozen:
                for tool in tools:
                    await tool.request("copy-frozen")
                for tool in tools:
                    await tool.read_message()
        except FreezeTimeoutError as error:
            options = " or ".join(f"`{source.format_exclusion()}`" for source in sources)
            raise FreezeTimeoutError(
                f"{error}, so the backup has failed; try again when the disk is less busy, or dump the "
                f"database with its own tools and leave its files out with {options}"
            ) from None

        self.frozen_seconds.update(dict.fromkeys(running, frozen.seconds))


def _group_by_node(sources: Sequence[Source]) -> dict[str, list[Source]]:
    groups: dict[str, list[Source]] = {}
    for source in sources:
        groups.setdefault(source.node, []).append(source)
    return groups


async def _request_packing(tool: DataTool, sources: Sequence[Source], *, is_live: bool) -> None:
    roots = []
    scratch = None
    for source in sources:
        backend = source.controller.backend
        if source.data.kind == "persistent path":
            scratch = str(backend.folders().root.parent)  # The system's temporary directory may be in memory.
        links = locate_links(backend, source.data)
        roots.append(Root(source.number, tool.paths[source.data.location], links=links))

    await tool.request("pack", roots, is_live=is_live, scratch=scratch, all_paths=list(tool.paths.values()))
