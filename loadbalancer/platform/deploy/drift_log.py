"""Tells the operator, at startup and at shutdown, that the saved state overrides the configuration."""

import structlog

from loadbalancer.api.advice import FRESH_START_ADVICE
from loadbalancer.api.commands import Command
from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.service_spec import ServiceVersion
from loadbalancer.fleet.model.replica_set import ReplicaSet
from loadbalancer.platform.state import config_merge
from loadbalancer.platform.state.effective_config import EffectiveConfig

log = structlog.get_logger(__name__)


def _list_drifted_options(
    replica_set: ReplicaSet, config: EffectiveConfig, version: ServiceVersion, *, is_count_set: bool = True
) -> list[str]:
    """Return the command-line options whose configured values differ from what is running, as happens after
    `deploy` or `add`.
    """
    if config.project:  # The configuration is elsewhere, and `status` reports the difference.
        return []
    is_fixed = is_count_set and config.pool.scaling is None and version.spec.has_web
    size = ["--replicas"] if is_fixed and replica_set.size != config.pool.size else []
    return [*config_merge.list_changed_options(version.spec, config.spec), *size]


def log_restored_state(
    replica_set: ReplicaSet,
    config: EffectiveConfig,
    version: ServiceVersion,
    *,
    has_moved_tag: bool,
    is_count_set: bool = True,
) -> None:
    """After resuming from a saved state, log where the running replicas differ from the configuration,
    and the commands that would make them match.

    Args:
        is_count_set: Whether the user has set `replicas`. A count from `/add` contradicts no default.
    """
    name, size = replica_set.name, replica_set.size
    if changed := _list_drifted_options(replica_set, config, version, is_count_set=is_count_set):
        deploy = config_merge.format_deploy_command(version.spec, config.spec, name)
        deploy_hint = "" if changed == ["--replicas"] else f"; to match the configuration, run: {deploy}"
        log.info(
            "resuming from saved state",
            code=LogCode.DESIRED_STATE_RESTORED,
            replicas=size,
            version=version.number,
            image=version.image or "none",
            differs_from=", ".join(changed),
            remedy=f"to discard the saved state, {FRESH_START_ADVICE}{deploy_hint}",
        )

    if version.spec.files and not config.project:
        log.info(
            "replicas keep their deployed files",
            code=LogCode.DEPLOYED_FILES_RETAINED,
            remedy=f"to discard the saved state, {FRESH_START_ADVICE}; to replace the files, run: "
            f"{Command('deploy', ['--folder', 'FOLDER'], name)}",
        )

    if "--replicas" in changed:
        missing = config.pool.size - size
        resize_hint = Command("add" if missing > 0 else "rm", [str(abs(missing))], name)
        log.warning(
            "replicas left unchanged",
            code=LogCode.REPLICAS_UNCHANGED,
            reason=f"there are {size} replicas, not {config.pool.size}; to resize, run: {resize_hint}",
        )

    if has_moved_tag:
        log.warning(
            "replicas left unchanged",
            code=LogCode.REPLICAS_UNCHANGED,
            reason=f"'{version.image}' now refers to another image than version {version.number}, which "
            f"uses {str(version.image_id)[:19]}",
            remedy=f"to replace them, run: {Command('deploy', service=name)}",
        )


def log_retained_state(
    replica_set: ReplicaSet, config: EffectiveConfig, version: ServiceVersion, reset_command: str
) -> None:
    """At shutdown, log how to discard a saved state that differs from the configuration."""
    if _list_drifted_options(replica_set, config, version):
        log.info(
            "desired state saved for the next start",
            code=LogCode.DESIRED_STATE_RETAINED,
            replicas=replica_set.size,
            version=version.number,
            remedy=f"to discard it, {FRESH_START_ADVICE}, or run: {reset_command}",
        )
