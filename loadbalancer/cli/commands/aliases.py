"""Command aliases and suggestions for users who are used to Docker, Compose, systemd or Kamal. No I/O.

If a command name from those tools has one clear equivalent here, such as `ps` for `status`, it is accepted as
an alias. For other names, the error message suggests what to run instead.
"""

import re
import shlex
from collections.abc import Callable, Iterable, Sequence
from difflib import get_close_matches

import click

COMMAND_ALIASES = {
    **dict.fromkeys(("ps", "top", "stats", "info", "details", "health"), "status"),
    **dict.fromkeys(("ls", "list"), "services"),
    "replicas": "rep",
    "log": "logs",
    **dict.fromkeys(("history", "releases"), "versions"),
    "ps:scale": "scale",
    "ps:restart": "restart",
    "unpause": "resume",
    "certs": "certificates",
}
"""Maps each command alias to the name of the command that it runs."""

_BACKGROUND_HINT = "`loadbalancer unit` prints a systemd unit that runs the load balancer in the background"

ENV_HINT = (
    "to change a variable, edit it in lb.toml, the Compose file or an env file and run `loadbalancer up`, "
    "or run `loadbalancer deploy --env NAME=VALUE`"
)

_COMMAND_HINTS = {
    ("start", "boot"): "`loadbalancer serve` runs the load balancer and its replicas",
    ("stop", "kill"): (
        "stop `loadbalancer serve` with Ctrl-C, SIGTERM, `systemctl stop` or `docker compose down`; "
        "`loadbalancer scale 0` stops only the replicas"
    ),
    ("enable", "install", "daemon"): _BACKGROUND_HINT,
    ("reload",): "`loadbalancer apply FILE` applies a configuration file to a running load balancer",
    ("check", "validate", "plan", "diff"): (
        "`loadbalancer up --dry-run` validates a project, and `loadbalancer apply --check FILE` the file of "
        "a server"
    ),
    ("config",): "`loadbalancer env` lists the variables, and `loadbalancer up --dry-run` validates lb.toml",
    ("config:set", "config:unset", "secrets", "set", "unset"): ENV_HINT,
    ("open", "domains", "url", "apps"): "`loadbalancer services` lists the hosts of each service",
    ("create", "new", "launch"): "`loadbalancer init` writes an lb.toml for this directory",
    ("push", "build"): "`loadbalancer up` builds, uploads and deploys this directory",
    (
        "update",
        "upgrade",
        "redeploy",
        "rollout",
        "pull",
    ): "`loadbalancer up` deploys this directory, and `loadbalancer deploy [IMAGE]` rolls out an image",
    ("undo", "revert"): "`loadbalancer rollback` restores the previous version",
    ("remove", "delete"): "`loadbalancer rm HOSTNAME` removes a replica",
    (
        "shell",
        "console",
        "migrate",
    ): "`loadbalancer run -- COMMAND` runs a command in the current version",
    ("inspect",): "`loadbalancer status --json` prints the full state",
    ("maintenance",): "`loadbalancer pause` queues all requests; with --maintenance, they get 503",
}

_OPTION_SUGGESTIONS = {
    "-p": "--port",
    "--publish": "--port",
    "--bind": "--host",
    "--listen": "--host",
    "-e": "--env",
    "-v": "--volume",
    "-c": "--config",
    "-f": "--config",
    "--file": "--config",
    "-n": "--replicas",
    "-a": "--service",
    "--app": "--service",
    "--server": "--url",
    "--domain": "--host",
    "--scale": "--replicas",
    "--token": "--admin-token",
    "--admin-token": "--token",
    "--port": "--url",
    "--host": "--url",
}
"""Maps options known from other tools or commands to their equivalents. An equivalent is suggested only if
the current command has it.
"""


def move_command_first(args: Sequence[str], find: Callable[[str], click.Command | None]) -> list[str]:
    """Move the command name, and that of its subcommand, in front of any options that precede them.

    Args:
        args: The command-line arguments, without the program name.
        find: Returns the command with a given name, or None.
    """
    for index, arg in enumerate(args):
        if (command := find(arg)) is not None and find_first_positional(args, command) == index:
            rest = [*args[:index], *args[index + 1 :]]
            if isinstance(command, click.Group):
                rest = move_command_first(rest, command.commands.get)
            return [arg, *rest]
    return [*args]


def find_first_positional(args: Sequence[str], command: click.Command) -> int | None:
    """Return the index of the first argument that is neither an option nor an option's value, or None."""
    flags = {"--", "-h", "--help"}
    flags.update(
        *(param.opts for param in command.params if isinstance(param, click.Option) and param.is_flag)
    )
    is_value = False
    for index, arg in enumerate(args):
        if not is_value and not arg.startswith("-"):
            return index
        is_value = not is_value and arg not in flags and "=" not in arg
    return None


def suggest_command(name: str, names: Iterable[str], target: str = "") -> str:
    """Return a hint for the unknown command `name`: a predefined hint, else the most similar of `names`, else
    a pointer to `--help`.

    Args:
        target: The word after the command, such as the process type in `stop worker`.
    """
    if re.fullmatch(r"[a-z0-9][a-z0-9_.-]*", target):
        if name in ("stop", "kill"):
            return f"`loadbalancer scale {target}=0` stops the replicas of a process type or a service"
        if name == "start":
            return f"`loadbalancer scale {target}=1` starts a replica of a process type or a service"

    for aliases, hint in _COMMAND_HINTS.items():
        if name in aliases:
            return hint
    matches = get_close_matches(name, list(names), n=1)
    return (
        f"did you mean `loadbalancer {matches[0]}`?"
        if matches
        else "run `loadbalancer --help` to list the commands"
    )


def suggest_option(option: str, command: click.Command) -> str:
    """Return a suggestion for an unknown option, or an empty string if there is none."""
    if command.name == "serve" and option in ("-d", "--detach", "--daemon"):
        return _BACKGROUND_HINT
    suggestion = _OPTION_SUGGESTIONS.get(option)
    return f"did you mean {suggestion}?" if any(suggestion in param.opts for param in command.params) else ""


def suggest_option_for_positionals(args: Sequence[str]) -> str:
    """Return a hint for positional arguments given to `serve`, which accepts none. The hint names the option
    that the user probably meant.
    """
    first = shlex.quote(args[0])
    if args[0].endswith(".toml"):
        return f"to load a configuration file, use --config {first}"
    if first.isdigit():
        return f"a number needs an option, such as --port {first} or --replicas {first}"
    line = args[0] if len(args) == 1 else shlex.join(args)
    program = f"to run a program, use --command {shlex.quote(line)}, with $PORT as its port"
    may_be_image = len(args) == 1 or args[1].startswith("--")
    return f"{program}; to run an image, use --backend docker --image {first}" if may_be_image else program
