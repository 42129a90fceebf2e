"""Finds and decodes the state files that the first releases saved for process replicas. No I/O."""

import locale
from collections.abc import Iterable, Iterator


def name_former_file(fleet: str, slot: str) -> str:
    """Return the name that a state file had while it contained only the port of the listen address."""
    return f"{fleet}-{slot.rpartition('-')[2]}.json"


def find_slots(file_names: Iterable[str], fleet: str) -> Iterator[str]:
    """Yield the slots that a fleet's state files belong to. Those releases wrote no file with an owner."""
    stems = sorted(name.removesuffix(".json") for name in file_names if name.endswith(".json"))
    for prefix in (f"{fleet}._plan-", f"{fleet}-"):
        for slot in (stem.removeprefix(prefix) for stem in stems if stem.startswith(prefix)):
            # The prefix of the fleet `shop` also matches the files of a fleet `shop-2`.
            if slot.count("-") == 1 or ("-" in slot and prefix != f"{fleet}-"):
                yield slot


def decode_state_file(data: bytes) -> str:
    """Return the text of a state file, or raise `UnicodeDecodeError`. Releases before 1.0 wrote it in the
    locale's encoding.
    """
    try:
        return data.decode()
    except UnicodeDecodeError:
        return data.decode(locale.getencoding())
