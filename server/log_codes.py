"""Stable codes for the log records of the sample services. Never change or reuse a value."""

from enum import StrEnum, unique


@unique
class LogCode(StrEnum):
    """The kind of a log record: the `code` field of a JSON line, or the `code` attribute of a `LogRecord`."""

    BACKGROUND_TASK_EXITED = "background_task_exited"
    BACKGROUND_TASK_FAILED = "background_task_failed"
    CLEANUP_DEFERRED = "cleanup_deferred"
    CONFIRMATION_ATTEMPTED = "confirmation_attempted"
    DATABASE_STATE_CHANGED = "database_state_changed"
    INTERNAL_ERROR = "internal_error"
    LAST_COPY_STOPPED = "last_copy_stopped"
    MEMBER_FILE_UNUSABLE = "member_file_unusable"
    OUTBOX_DEFERRED = "outbox_deferred"
    OUTCOME_NOT_STORED = "outcome_not_stored"
    RATINGS_FILE_IGNORED = "ratings_file_ignored"
    PEER_INVALID_RESPONSE = "peer_invalid_response"
    PEER_REJECTED_MESSAGES = "peer_rejected_messages"
