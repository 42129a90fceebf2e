"""Codes for why a configuration was not applied."""

from enum import StrEnum, unique

import structlog

from loadbalancer.api.log_codes import LogCode

log = structlog.get_logger(__name__)


@unique
class ConfigFailureCause(StrEnum):
    """Why a configuration was not applied, as logged in the `reason_code` field of a `config_apply_failed`
    log record. The values are public: never change one.
    """

    INVALID_CONFIG = "invalid_config"
    INVALID_USERS_FILE = "invalid_users_file"
    CONSENT_REQUIRED = "consent_required"
    """A start or SIGHUP has found an edit that has a cost."""
    SHUTDOWN = "shutdown"
    SERVICE_FAILED = "service_failed"
    """A service could not start, or could not apply its new options."""
    ROLLED_BACK = "rolled_back"
    ADDRESS_KEPT = "address_kept"
    """A service keeps its old route, because its new version was rolled back."""
    NO_HEALTHY_REPLICA = "no_healthy_replica"


def log_config_failure(reason: str, cause: ConfigFailureCause, **fields: str) -> None:
    log.error(
        "configuration not applied",
        code=LogCode.CONFIG_APPLY_FAILED,
        reason=reason,
        reason_code=cause,
        **fields,
    )
