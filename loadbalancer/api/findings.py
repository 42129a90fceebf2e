"""What a check has found out about a change, before it becomes a note of the admin API. No I/O."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import Enum, auto

from loadbalancer.api.consent import Cost, format_item
from loadbalancer.api.plan import NoteCode, PlanNote, make_note
from loadbalancer.api.problems import Problem


class Kind(Enum):
    """What a change does that its user may not expect."""

    NOTICE = auto()
    WARNING = auto()
    """A setting does not do what it seems to, or an edit has a side effect."""
    LOSES_WEB_PROCESS = auto()

    DETACHES_DATA = auto()
    """The next version does not get a volume, a persistent path or the newest data, or may not read it."""
    LEAVES_FILES = auto()
    """Files outside the declared data stay behind with their folder or container."""
    DELETES_FILES = auto()
    """Data outside the volumes leaves the site with its container, and may be deleted with it."""
    SPLITS_DATA = auto()
    """Two replicas would each write to their own copy of the data."""
    SHARES_DATA = auto()
    SEEDS_DATA = auto()

    NO_VERSION = auto()
    REDEPLOYS_ROLLBACK = auto()
    CHANGES_OWNER = auto()
    KEEPS_VARIABLES = auto()
    SWITCHES_REPLICAS = auto()


_CODES: dict[Kind, NoteCode] = {
    Kind.LOSES_WEB_PROCESS: "loses_web_process",
    Kind.DETACHES_DATA: "detaches_data",
    Kind.LEAVES_FILES: "leaves_files",
    Kind.DELETES_FILES: "deletes_files",
    Kind.SPLITS_DATA: "splits_data",
    Kind.SHARES_DATA: "shares_data",
    Kind.SEEDS_DATA: "seeds_data",
    Kind.NO_VERSION: "no_version",
    Kind.REDEPLOYS_ROLLBACK: "redeploys_rollback",
    Kind.CHANGES_OWNER: "changes_owner",
    Kind.KEEPS_VARIABLES: "keeps_variables",
    Kind.SWITCHES_REPLICAS: "switches_replicas",
}
"""The code of each kind's note, unless that is `notice`."""


@dataclass(frozen=True, slots=True)
class Finding:
    """A consequence of a change.

    Args:
        service: The service that it concerns, or None if `text` says that.
        remedies: The ways to avoid it, as `Problem` takes them.
        cost: What it costs the site, if the change needs consent for it.
    """

    kind: Kind
    service: str | None
    text: str
    remedies: Sequence[str] = ()
    cost: Cost | None = None

    @property
    def message(self) -> str:
        return Problem(self.text, *self.remedies) if self.remedies else self.text

    def to_note(self) -> PlanNote:
        note = make_note(self.service, _CODES.get(self.kind, "notice"), self.message)
        if self.cost:
            note["cost"] = self.cost
        if self.kind in (Kind.WARNING, Kind.LOSES_WEB_PROCESS):
            note["is_warning"] = True
        return note


def to_notes(findings: Iterable[Finding]) -> list[PlanNote]:
    return [finding.to_note() for finding in findings]


def list_costs(findings: Iterable[Finding]) -> list[str]:
    """Return the items to which a request must consent."""
    return sorted({format_item(finding.service, finding.cost) for finding in findings if finding.cost})
