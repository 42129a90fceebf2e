"""The commands that manage replicas: `rep`, `add`, `rm`, `scale` and `restart`."""

from __future__ import annotations

from typing import Any
from urllib.parse import quote

import click

from loadbalancer.cli.client import admin_client
from loadbalancer.cli.commands.connection_options import add_service_options
from loadbalancer.cli.commands.process_targets import ProcessTarget, find_process_target, parse_scale_argument


@click.command()
@add_service_options
def rep(url: str, token: str | None) -> None:
    """List the replicas."""
    _print_members(admin_client.call(url, "GET", "/lb/rep", token))


@click.command()
@click.argument("n")
@click.argument("hostnames", nargs=-1)
@add_service_options
def add(n: str, hostnames: tuple[str, ...], url: str, token: str | None) -> None:
    """Add N replicas. HOSTNAMES name the first ones, and the rest get generated hostnames."""
    try:
        change = {"n": int(n), "hostnames": hostnames}
    except ValueError:
        example = " ".join(("add", str(1 + len(hostnames)), n, *hostnames))
        raise click.UsageError(
            f"'{n}' is not a whole number; put the count before the hostnames, as in `{example}`"
        ) from None
    _print_members(admin_client.call(url, "POST", "/lb/add", token, change))


@click.command()
@click.argument("words", nargs=-1, required=True, metavar="[N] [HOSTNAMES]...")
@add_service_options
def rm(words: tuple[str, ...], url: str, token: str | None) -> None:
    """Remove HOSTNAMES, or N replicas: first HOSTNAMES, then replicas that are down, then the newest."""
    try:
        change = {"n": int(words[0]), "hostnames": words[1:]}
    except ValueError:
        change = {"n": len(words), "hostnames": words}
    _print_members(admin_client.call(url, "DELETE", "/lb/rm", token, change))


@click.command(short_help="Set the number of replicas.")
@click.argument("wanted", nargs=-1, required=True, metavar="[SERVICE[.TYPE]=]N...")
@add_service_options
def scale(wanted: tuple[str, ...], url: str, token: str | None) -> None:
    """Scale a service's web process, or another of its process types, to N replicas."""
    changes = [parse_scale_argument(argument, url) for argument in wanted]
    if len(dict(changes)) < len(changes):
        raise click.UsageError("a process type is specified twice")
    for target, _ in changes if len(changes) > 1 else ():
        target.list_hostnames(token)  # A mistyped name must not leave the change half done.
    for target, count in changes:
        if target.process:
            path = f"/lb/processes/{quote(target.process, safe='')}/scale"
            admin_client.call(target.url, "POST", path, token, {"replicas": count})
            hostnames = target.list_hostnames(token)
            members = {"N": len(hostnames), "replicas": hostnames}
        else:
            members = _scale_web(target.url, count, token)
        _print_members(members)


def _scale_web(url: str, count: int, token: str | None) -> Any:
    """Set the number of web replicas, and return the `message` of `/lb/rep`.

    It sends the target count, because two concurrent increments would both be applied.
    """
    members = admin_client.call(url, "GET", "/lb/rep", token)
    if not (delta := count - members["N"]):
        return members
    try:
        admin_client.call(url, "POST", "/lb/processes/web/scale", token, {"replicas": count})
    except admin_client.EndpointNotFoundError:  # An earlier release accepts only a difference.
        method, path = ("POST", "/lb/add") if delta > 0 else ("DELETE", "/lb/rm")
        return admin_client.call(url, method, path, token, {"n": abs(delta)})
    return admin_client.call(url, "GET", "/lb/rep", token)


@click.command(short_help="Restart replicas with zero downtime.")
@click.argument("names", nargs=-1, metavar="[HOSTNAME|SERVICE.TYPE]...")
@add_service_options
def restart(names: tuple[str, ...], url: str, token: str | None) -> None:
    """Restart the named replicas or process types, or all replicas, one at a time and without dropping
    requests.
    """
    replicas: list[tuple[str, str]] = []
    for name in names or ("",):
        target = find_process_target(name, url, token) if name else ProcessTarget(url)
        replicas += [(target.url, one) for one in target.list_hostnames(token)] if target else [(url, name)]
    for service_url, hostname in replicas:
        admin_client.call(service_url, "POST", f"/lb/replicas/{quote(hostname, safe='')}/restart", token)
        print(f"{hostname} was restarted", flush=True)


def _print_members(message: Any) -> None:
    from loadbalancer.cli.output import terminal

    names = message["replicas"]
    terminal.print_table(f"{message['N']} replicas", ("hostname",), [(name,) for name in names])
