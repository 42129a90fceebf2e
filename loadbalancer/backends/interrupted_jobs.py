"""Reports the jobs that a killed or deposed load balancer left behind."""

import structlog

from loadbalancer.api.log_codes import LogCode

log = structlog.get_logger(__name__)


def log_interrupted_job(hostname: str) -> None:
    """Log that the job with this hostname was found at startup, so that its result is unknown."""
    log.warning(
        "job was interrupted",
        code=LogCode.JOB_INTERRUPTED,
        job=hostname,
        reason="the previous load balancer stopped while it ran, so it may have done only part of its work",
    )
