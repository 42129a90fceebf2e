"""Validates combinations of middleware options, and reads the files that those options refer to."""

import os
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import replace

from yarl import URL

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.access_controls import ACCESS_CONTROLS
from loadbalancer.config.loader.option_origins import DescribeOrigin, SettingsError
from loadbalancer.config.options.middleware import SERVICE_URL_SCHEME
from loadbalancer.config.options.route_tables import RouteTableOptions
from loadbalancer.config.services import ServiceSettings
from loadbalancer.config.settings import Settings
from loadbalancer.config.values.htpasswd import read_htpasswd


def resolve_middleware_options(
    settings: Settings, provided: Collection[str], origin: DescribeOrigin
) -> Settings:
    """Validate a service's middleware options. Return the settings with the users of `--basic-auth-file`
    merged into `basic_auth`, and with an absolute `error_pages` path.

    Args:
        settings: The settings of one service.
        provided: The names of the options that were set explicitly.
        origin: Describes where an option was set.

    Raises:
        SettingsError: The options conflict, or a file that they refer to cannot be read.
    """
    check_empty_controls(settings, provided, origin)

    folder = os.path.abspath(os.path.expanduser(settings.error_pages)) if settings.error_pages else ""
    if folder and not os.path.isdir(folder):
        raise SettingsError(
            f"{origin('error_pages')}: the load balancer cannot find the directory {folder}",
            code=ErrorCode.FILE_NOT_FOUND,
        )
    resolved = {"basic_auth": load_users(settings, origin), "basic_auth_file": "", "error_pages": folder}
    return settings.model_copy(update=resolved)


def check_empty_controls(
    options: Settings | RouteTableOptions, provided: Collection[str], origin: DescribeOrigin
) -> None:
    """Raise `SettingsError` if an access control among the options `provided` is empty, and must not be."""
    for name, rule in ACCESS_CONTROLS.items():
        if name in provided and not getattr(options, name) and not rule.may_be_empty:
            raise SettingsError(
                f"{origin(name)}: is empty and would not restrict access; give it a value, or remove it",
                code=ErrorCode.EMPTY_ACCESS_CONTROL,
            )


def load_users(settings: Settings | RouteTableOptions, origin: DescribeOrigin) -> tuple[str, ...]:
    """Return the users of `basic-auth` and `basic-auth-file`, or raise `SettingsError`."""
    users, source = settings.basic_auth, "basic_auth_file" if settings.basic_auth_file else "basic_auth"
    if settings.basic_auth_file:
        try:
            users += tuple(read_htpasswd(os.path.expanduser(settings.basic_auth_file)))
        except ValueError as error:
            raise SettingsError(f"{origin(source)}: {error}") from None
    for name, count in Counter(line.partition(":")[0] for line in users).most_common(1):
        if count > 1:
            raise SettingsError(
                f"{origin(source)}: the user {name} has {count} entries; keep only one",
                code=ErrorCode.DUPLICATE_USER,
            )
    return users


def add_redirect_hosts(service: ServiceSettings) -> ServiceSettings:
    """Return the service with its `redirect-host` names added to its hosts, so that requests for those names
    reach the service and can be redirected.

    Raises:
        SettingsError: The service has no host to redirect to, or its first host would redirect to itself.
    """
    redirect_hosts = service.settings.redirect_host
    if not redirect_hosts:
        return service

    location = f"redirect-host of the service {service.name}"
    if service.hosts and service.hosts[0] in redirect_hosts:
        raise SettingsError(
            f"{location}: {service.hosts[0]} is the service's first host and would redirect to itself",
            code=ErrorCode.REDIRECT_LOOP,
        )
    if not service.primary_host:
        raise SettingsError(
            f"{location}: requires a host without * to redirect to; set `host` in [service.NAME], or "
            "--acme-host",
            code=ErrorCode.MISSING_OPTION,
        )

    return (
        replace(service, hosts=(*dict.fromkeys((*service.hosts, *redirect_hosts)),))
        if service.hosts
        else service
    )


def check_auth_services(services: Sequence[ServiceSettings]) -> None:
    """Raise `SettingsError` if a `service://NAME` URL in `forward-auth` refers to a service that does not
    exist or does not speak HTTP/1.1.
    """
    by_name = {service.name: service for service in services if service.has_replicas}
    for service in services:
        if not service.settings.forward_auth.lower().startswith(f"{SERVICE_URL_SCHEME}:"):
            continue

        name, location = (
            URL(service.settings.forward_auth).host,
            f"forward-auth of the service {service.name}",
        )
        if name not in by_name:
            raise SettingsError(f"{location}: there is no service {name}", code=ErrorCode.UNKNOWN_SERVICE)
        if by_name[name].settings.upstream_protocol != "http1":
            raise SettingsError(
                f"{location}: forward auth uses HTTP/1.1, but the replicas of {name} use h2c",
                code=ErrorCode.CONFLICTING_OPTIONS,
            )
