"""Lists the kept processes and the files of a fleet of process replicas, for `loadbalancer destroy`."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from pathlib import Path

from loadbalancer.artifacts.folders.persistent_paths import choose_archive_path
from loadbalancer.backends.fleet_parts import (
    FleetPart,
    list_generated_token,
    list_static_caches,
    make_file_part,
    make_running_error,
)
from loadbalancer.backends.process.shim_connection import connect_to_shim
from loadbalancer.backends.process.state_location import (
    StateLocation,
    StateSlot,
    list_slot_files,
    list_slots,
    lock_folder,
)
from loadbalancer.backends.process.supervisor import ProcessSupervisor
from loadbalancer.config.loader.last_good import get_last_good_path


@asynccontextmanager
async def find_process_parts(
    folder: Path, fleet: str, port: int | None, grace: float
) -> AsyncIterator[list[FleetPart]]:
    """Yield the parts of the fleet in the order of their removal. No load balancer can start meanwhile.

    Args:
        folder: The state directory.
        port: Selects the state that was last used on this port. None selects all states of the fleet.
        grace: Seconds between the stop signal and SIGKILL.

    Raises:
        BackendError: A load balancer is running.
    """
    with ExitStack() as stack:
        yield list(_list_parts(stack, folder, fleet, port, grace))


def _list_parts(
    stack: ExitStack, folder: Path, fleet: str, port: int | None, grace: float
) -> Iterator[FleetPart]:
    if not folder.exists():
        return

    stack.enter_context(lock_folder(folder))
    slots = list_slots(folder, fleet)
    selected = [slot for slot in slots if port in (None, _get_port(slot))]
    other_configs = {slot.owner.config for slot in slots if slot not in selected}
    for slot in selected:
        if slot.is_in_use:
            raise make_running_error(fleet, f"port {_get_port(slot)}")

        address = StateLocation(folder, slot.name).get_shim_address(fleet)
        if address and (connection := connect_to_shim(address)):
            connection.close()
            yield FleetPart(
                f"the kept processes of port {_get_port(slot)}", partial(_stop_shim, address, grace)
            )

        yield from list_static_caches(folder, fleet, _get_port(slot))

        # The last good copy of a configuration file stays while another slot has the same file.
        config = slot.owner.config
        if (
            config
            and config not in other_configs
            and (last_good := get_last_good_path(Path(config))).exists()
        ):
            yield make_file_part(last_good)

        yield from map(_make_slot_part, list_slot_files(folder, fleet, slot.name))

    if selected == slots:  # The load balancers of a fleet share the token, whatever their ports.
        yield from list_generated_token(folder, fleet)


def _make_slot_part(path: Path) -> FleetPart:
    if (archive := choose_archive_path(path)) is None:
        return make_file_part(path)
    return FleetPart(
        f"{path}, keeping its persistent data in {archive}", lambda: asyncio.to_thread(path.rename, archive)
    )


def _get_port(slot: StateSlot) -> int:
    port = slot.owner.address.rpartition("-")[2]
    return int(port) if port.isdigit() else 0


async def _stop_shim(address: str, grace: float) -> None:
    supervisor = ProcessSupervisor(address=address)
    await supervisor.open()
    await supervisor.keep_for(0)
    await supervisor.close(grace)
