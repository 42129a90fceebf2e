"""Checks options that are valid individually against each other, and against the backend."""

import os
import sys
from collections.abc import Collection

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.lints.paths import describe_asset_path
from loadbalancer.config.loader.option_origins import DescribeOrigin, SettingsError
from loadbalancer.config.options.global_options import IN_IMAGE_VARIABLE
from loadbalancer.config.options.static import split_mount
from loadbalancer.config.settings import BACKEND_OPTIONS, DEPENDENT_OPTIONS, Settings, to_option_name
from loadbalancer.config.values.traits import AppliesIf, collect_traits
from loadbalancer.config.values.validators import check_mounts

_CONDITIONS = collect_traits(Settings, AppliesIf)


def check_combinations(
    settings: Settings, given: Collection[str], origin: DescribeOrigin, notices: list[str]
) -> None:
    """Raise `SettingsError` if options conflict. Add those that merely have no effect to `notices`.

    `given` has the names that were set for this service, so that a global option is reported only once.
    """
    _check_dependent_options(settings, given, origin, notices)
    for name, trait in _CONDITIONS.items():
        if name in given and _is_set(settings, name) and not trait.condition(settings):
            notices.append(f"{origin(name)}: {trait.problem}")
    if "sleep_after" in given and settings.target_concurrency and settings.min_replicas:
        notices.append(f"{origin('sleep_after')}: has no effect unless --min-replicas is 0")

    mounts = [*map(split_mount, settings.static)]
    problems = [describe_asset_path(path, mounts) for path in settings.asset_path]
    notices += [f"{origin('asset_path')}: {problem}" for problem in problems if problem]

    _check_conflicts(settings, origin)
    _check_backend(settings, origin, notices)
    _check_volumes(settings, origin)


def _check_dependent_options(
    settings: Settings, given: Collection[str], origin: DescribeOrigin, notices: list[str]
) -> None:
    """Reject, or add to `notices`, each option that is set without the option that it needs."""
    for name, needed in DEPENDENT_OPTIONS.items():
        if name in given and _is_set(settings, name) and not getattr(settings, needed.name):
            message = f"{origin(name)}: has no effect without {to_option_name(needed.name)}"
            if needed.is_error:
                raise SettingsError(message, code=ErrorCode.MISSING_OPTION)
            notices.append(f"{message}; set that too, or remove the key")


def _check_backend(settings: Settings, origin: DescribeOrigin, notices: list[str]) -> None:
    """Reject, or add to `notices`, each option that the backend does not support."""
    for name, needed in BACKEND_OPTIONS.items():
        if _is_set(settings, name) and settings.effective_backend() not in needed.backends:
            message = f"{origin(name)}: {needed.problem}"
            if needed.is_error:
                raise SettingsError(message, code=ErrorCode.UNSUPPORTED_BY_BACKEND)
            notices.append(message)


def _is_set(settings: Settings, name: str) -> bool:
    return bool(getattr(settings, name) != Settings.model_fields[name].default)


def _check_volumes(settings: Settings, origin: DescribeOrigin) -> None:
    try:
        check_mounts(settings.volume, settings.tmpfs)
    except ValueError as error:
        raise SettingsError(
            f"{origin('volume' if settings.volume else 'tmpfs')}: {error}", code=ErrorCode.INVALID_VOLUME
        ) from None
    if os.environ.get(IN_IMAGE_VARIABLE) == "1" and any(volume.startswith(".") for volume in settings.volume):
        raise SettingsError(
            f"{origin('volume')}: a bind mount requires an absolute path on the Docker host",
            code=ErrorCode.INVALID_VOLUME,
        )


def _check_conflicts(settings: Settings, origin: DescribeOrigin) -> None:
    """Reject options that are valid individually but not in combination."""
    if settings.replicas > settings.max_replicas and not settings.upstream:
        raise SettingsError(
            f"{origin('replicas')}: {settings.replicas} is more than --max-replicas {settings.max_replicas}",
            code=ErrorCode.CONFLICTING_OPTIONS,
        )
    if settings.min_replicas > settings.max_replicas:
        raise SettingsError(
            f"{origin('min_replicas')}: {settings.min_replicas} is more than --max-replicas "
            f"{settings.max_replicas}",
            code=ErrorCode.CONFLICTING_OPTIONS,
        )

    if settings.panic_window > settings.scale_window:
        raise SettingsError(
            f"{origin('panic_window')}: {settings.panic_window:g} is more than --scale-window "
            f"{settings.scale_window:g}",
            code=ErrorCode.CONFLICTING_OPTIONS,
        )

    _check_https(settings, origin)
    if settings.admin_paths == "none" and settings.admin_public:
        raise SettingsError(
            f"{origin('admin_public')}: conflicts with --admin-paths none; use --admin-paths lb",
            code=ErrorCode.CONFLICTING_OPTIONS,
        )
    if settings.admin_paths == "none" and not settings.admin_listen:
        raise SettingsError(
            f"{origin('admin_paths')}: 'none' requires --admin-listen, or the admin API would be unreachable",
            code=ErrorCode.MISSING_OPTION,
        )

    if settings.metrics_token is not None and settings.metrics_token == settings.admin_token:
        raise SettingsError(
            f"{origin('metrics_token')}: is the same as --admin-token, so it would open the whole admin API; "
            "generate another one",
            code=ErrorCode.CONFLICTING_OPTIONS,
        )

    if settings.workers > 1 and (settings.lane == "asgi" or sys.platform != "linux"):
        raise SettingsError(
            f"{origin('workers')}: multiple proxy processes require --lane fast and Linux",
            code=ErrorCode.CONFLICTING_OPTIONS,
        )
    if 0 < settings.max_concurrency < settings.workers:
        raise SettingsError(
            f"{origin('max_concurrency')}: {settings.max_concurrency} is less than --workers "
            f"{settings.workers}, and each proxy process needs a share",
            code=ErrorCode.CONFLICTING_OPTIONS,
        )

    if settings.upstream_protocol == "h2c" and settings.members_path:
        raise SettingsError(
            f"{origin('members_path')}: member lists are sent over HTTP/1.1, so it cannot be used with "
            "--upstream-protocol h2c",
            code=ErrorCode.CONFLICTING_OPTIONS,
        )
    if settings.heartbeat_grpc and settings.upstream_protocol != "h2c":
        raise SettingsError(
            f"{origin('heartbeat_grpc')}: has no effect without --upstream-protocol h2c",
            code=ErrorCode.MISSING_OPTION,
        )

    if settings.heartbeat_port and not settings.upstream and settings.effective_backend() == "process":
        raise SettingsError(
            f"{origin('heartbeat_port')}: requires containers or external servers, because replica processes "
            "cannot all listen on one port; remove it, or start the load balancer with --backend docker",
            code=ErrorCode.UNSUPPORTED_BY_BACKEND,
        )
    if settings.standby and settings.effective_backend() == "process":
        raise SettingsError(
            f"{origin('standby')}: requires containers, because replica processes exit with their load "
            "balancer; use --backend docker",
            code=ErrorCode.UNSUPPORTED_BY_BACKEND,
        )
    if settings.on_exit == "keep" and settings.effective_backend() == "process" and sys.platform != "linux":
        raise SettingsError(
            f"{origin('on_exit')}: 'keep' requires Linux or containers",
            code=ErrorCode.UNSUPPORTED_BY_BACKEND,
        )


def _check_https(settings: Settings, origin: DescribeOrigin) -> None:
    for name in ("acme_host", "acme_folder"):
        if getattr(settings, name) and not (settings.acme_email or settings.tls_local):
            raise SettingsError(
                f"{origin(name)}: has no effect without --acme-email or --tls-local",
                code=ErrorCode.MISSING_OPTION,
            )
    wildcard = next((host for host in settings.acme_host if host.startswith("*.")), "")
    if wildcard and not settings.acme_dns_command:
        raise SettingsError(
            f"{origin('acme_host')}: {wildcard} is a wildcard, which only DNS-01 can validate; use "
            "--acme-email with --acme-dns-command, list each host, or use --tls-cert",
            code=ErrorCode.MISSING_OPTION,
        )
    if settings.tls_local and settings.acme_email:
        raise SettingsError(
            f"{origin('tls_local')}: conflicts with --acme-email, which selects another CA; use only one of "
            "them",
            code=ErrorCode.CONFLICTING_OPTIONS,
        )
    if len(settings.tls_key) != len(settings.tls_cert):
        raise SettingsError(
            f"{origin('tls_key')}: requires one key per --tls-cert, in the same order; expected "
            f"{len(settings.tls_cert)}, got {len(settings.tls_key)}",
            code=ErrorCode.MISSING_OPTION,
        )
    if settings.http_port and not settings.uses_https:
        raise SettingsError(
            f"{origin('http_port')}: has no effect without HTTPS; use --acme-email or --tls-cert",
            code=ErrorCode.MISSING_OPTION,
        )
    if settings.http_port == settings.port:
        raise SettingsError(
            f"{origin('http_port')}: {settings.port} is already the HTTPS port",
            code=ErrorCode.CONFLICTING_OPTIONS,
        )
    if settings.http3 and not settings.uses_https:
        raise SettingsError(
            f"{origin('http3')}: requires HTTPS; use --acme-email, --tls-cert or --tls-local",
            code=ErrorCode.MISSING_OPTION,
        )
    if settings.http3 and settings.lane == "asgi":
        raise SettingsError(
            f"{origin('http3')}: requires --lane fast, not --lane asgi", code=ErrorCode.CONFLICTING_OPTIONS
        )

    # --proxy-protocol means that a trusted proxy is in front. If that proxy also forwarded UDP, every HTTP/3
    # client would appear to come from its trusted address.
    if settings.http3 and settings.proxy_protocol:
        raise SettingsError(
            f"{origin('http3')}: conflicts with --proxy-protocol, because UDP has no PROXY header",
            code=ErrorCode.CONFLICTING_OPTIONS,
        )
