"""Limits how often a chat hears about one subject, such as a service's replicas or a cron job. No I/O."""

MAX_LINES_OF_A_KIND = 3
LIMIT_SECONDS = 600
"""After `MAX_LINES_OF_A_KIND` lines within this time, their kind is withheld for the same time."""


class FloodLimit:
    """Counts the lines about one subject. Each kind has its own count, so that a frequent small problem
    cannot hide a grave one.
    """

    def __init__(self) -> None:
        self._posted_at: dict[object, list[float]] = {}
        self._withheld_until: dict[object, float] = {}

    @property
    def ends_at(self) -> float | None:
        """The time from which no kind is withheld, or None unless the limit holds."""
        return max(self._withheld_until.values(), default=None)

    @property
    def is_reached(self) -> bool:
        """Whether the limit has been reached, and has not been lifted since."""
        return bool(self._withheld_until)

    def admit(self, kind: object, now: float) -> bool:
        """Return whether a line may be posted at the time `now` in seconds, and count it if so."""
        if now < self._withheld_until.get(kind, now):
            return False

        recent = [at for at in self._posted_at.get(kind, ()) if now - at < LIMIT_SECONDS]
        self._posted_at[kind] = [*recent, now]
        if len(recent) + 1 >= MAX_LINES_OF_A_KIND:
            self._withheld_until[kind] = now + LIMIT_SECONDS
        return True

    def lift_if_due(self, now: float) -> bool:
        """Lift the limit if its time is over, and return whether this call has done so."""
        if self.ends_at is None or now < self.ends_at:
            return False

        self._withheld_until.clear()
        return True
