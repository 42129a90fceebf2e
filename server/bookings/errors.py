"""The exception for an unavailable database, which `responses` maps to 503."""


class DatabaseUnavailableError(Exception):
    """A transaction timed out, or the database is unreachable or refuses it.

    Args:
        is_in_doubt: Whether a commit was sent without a response, so that it may have succeeded.
        detail: The driver's own message. It may name roles and addresses, so it is only for the log.
    """

    def __init__(self, reason: str, *, is_in_doubt: bool = False, detail: str = "") -> None:
        super().__init__(reason)
        self.reason = reason
        self.is_in_doubt = is_in_doubt
        self.detail = detail
