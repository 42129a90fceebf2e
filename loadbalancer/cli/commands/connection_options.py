"""The options that select a load balancer and one of its services."""

from __future__ import annotations

import functools
import os
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from loadbalancer.cli.client.address import build_service_url
from loadbalancer.cli.client.admin_client import AdminClient
from loadbalancer.cli.shared_options import env_option_kwargs
from loadbalancer.config.defaults import (
    DEFAULT_HOST,
    DEFAULT_PORT,
    format_listen_url,
)

if TYPE_CHECKING:
    from loadbalancer.cli.compose.connection import LoadBalancerContainer

CommandFunction = Callable[..., Any]


def add_connection_options(command: CommandFunction) -> CommandFunction:
    """Decorate a command with `--url`, `--token` and `--insecure`. It receives them as one `client`."""
    return _add_options(_pass_client(command))


def _pass_client(command: CommandFunction) -> CommandFunction:
    @functools.wraps(command)
    def with_client(*args: Any, url: str, token: str | None, insecure: bool, **rest: Any) -> Any:
        with AdminClient(url, token, insecure=insecure) as client:
            return command(*args, client=client, **rest)

    return with_client


def _add_options(command: CommandFunction) -> CommandFunction:
    token = click.option("--token", **env_option_kwargs("ADMIN_TOKEN", "Admin token of the load balancer."))
    url = click.option(
        "--url",
        default=lambda: format_listen_url(
            os.environ.get("LB_ADMIN_LISTEN") or f"{DEFAULT_HOST}:{DEFAULT_PORT}"
        ),
        show_default=f"LB_ADMIN_LISTEN, or http://{DEFAULT_HOST}:{DEFAULT_PORT}",
        **env_option_kwargs("URL", "URL of the load balancer, unix:PATH, or docker://CONTAINER."),
    )
    insecure = click.option(
        "--insecure",
        "-k",
        is_flag=True,
        help="Skip certificate verification. Use only on this machine or a trusted network.",
    )
    return url(token(insecure(command)))


def add_load_balancer_options(command: CommandFunction) -> CommandFunction:
    """Like `add_connection_options`, but in the directory of a Compose project, the default is that project's
    load balancer.
    """

    @functools.wraps(command)
    def with_url(*args: Any, url: str, **rest: Any) -> Any:
        container = _find_compose_load_balancer(None, selector="--url")
        return _pass_client(command)(*args, url=container.url if container else url, **rest)

    return _add_options(with_url)


def add_service_options(command: CommandFunction) -> CommandFunction:
    """Decorate a command with `--service` and the connection options. The command receives a `client` that
    already addresses the selected service. In the directory of a Compose project, the default is that
    project's load balancer.
    """

    @functools.wraps(command)
    def with_service(*args: Any, url: str, service: str | None, **rest: Any) -> Any:
        if container := _find_compose_load_balancer(service, selector="--service"):
            url = container.url
            service = container.service if service == container.web_service else service
        if service == "":  # An unset shell variable must not select the first service.
            raise click.UsageError("--service is empty; pass the name of a service")
        if service is not None:
            url = build_service_url(url, service)
        return _pass_client(command)(*args, url=url, **rest)

    help_text = "Name of the service, if there are several; default: the unnamed service, or else the first."
    return _add_options(click.option("--service", metavar="NAME", help=help_text)(with_service))


def _find_compose_load_balancer(service: str | None, *, selector: str) -> LoadBalancerContainer | None:
    """Return the load balancer of this directory's Compose project, unless the user has named an address.

    `selector` is the option with which this command selects one of several.
    """
    source = click.get_current_context().get_parameter_source("url")
    if source is not ParameterSource.DEFAULT or os.environ.get("LB_ADMIN_LISTEN"):
        return None
    from loadbalancer.cli.compose import connection

    containers = connection.find_load_balancers()
    if len(containers) <= 1:
        return containers[0] if containers else None
    for container in containers:
        if service in (container.web_service, container.service):
            return container
    values = [container.url if selector == "--url" else container.web_service for container in containers]
    raise click.UsageError(
        f"the Compose project {containers[0].project} has several web services; pass "
        + " or ".join(f"{selector} {value}" for value in values)
    )
