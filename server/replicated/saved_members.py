"""The file in which the first standalone replica keeps its member list, to rejoin after a restart.

The replica must know of the others before it serves. If it accepted updates alone and found them later, both
sides would have truncated their logs, and their values could no longer be merged.
"""

import logging
import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import msgspec

from server.cluster.decode_errors import DECODE_ERRORS
from server.cluster.members import Member
from server.log_codes import LogCode

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class SavedMembers:
    """The state of a `MembershipCoordinator`.

    Args:
        token: The cluster token.
        version: The version of the member list.
        member_count: How many replicas have ever been members. The next one's name follows from it.
        coordinator: The first replica's own entry.
        others: The replicas that have joined it.
    """

    token: str
    version: int
    member_count: int
    coordinator: Member
    others: tuple[Member, ...]


class MemberFile:
    """The saved member list of the replica of `service` that listens on `PORT`.

    The replicas work without the file, so a failure to use it is only a warning.
    """

    def __init__(self, service: str, environment: Mapping[str, str] = os.environ) -> None:
        state_home = environment.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
        port = environment.get("PORT") or "5000"
        self._path = Path(state_home, "loadbalancer-samples", f"{service}-{port}.json")

    def load(self) -> SavedMembers | None:
        """Return the saved list, or None if there is none."""
        try:
            return msgspec.json.decode(self._path.read_bytes(), type=SavedMembers)
        except FileNotFoundError:
            return None
        except (OSError, *DECODE_ERRORS) as error:
            self._warn("read", error)
            return None

    def save(self, members: SavedMembers) -> None:
        """Replace the file in one step. Only its owner can read it, because it contains the token."""
        temporary = self._path.with_suffix(".new")
        try:
            self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            temporary.touch(mode=0o600)
            temporary.write_bytes(msgspec.json.encode(members))
            temporary.replace(self._path)
        except OSError as error:
            self._warn("write", error)

    def _warn(self, verb: str, error: Exception) -> None:
        log.warning(
            "warning: this replica cannot %s its member list in %s (%s). "
            "Whenever you restart it, restart the replicas that have joined it too.",
            verb,
            self._path,
            error,
            extra={"code": LogCode.MEMBER_FILE_UNUSABLE},
        )
