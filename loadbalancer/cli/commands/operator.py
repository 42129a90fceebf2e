"""Collects the commands for managing a load balancer, such as `deploy`, `scale` and `logs`, in one group.

A command imports only its own module. `--help` imports them all, so a command imports rich, pydantic and the
modules that use them when it runs.
"""

from importlib import import_module

import click

_COMMANDS_BY_MODULE = {
    "backup": ("backup", "restore"),
    "config": ("apply", "forget"),
    "cron": ("cron",),
    "dashboard": ("dashboard",),
    "deploy": ("deploy", "versions"),
    "destroy": ("destroy",),
    "hot_restart": ("hot-restart",),
    "init": ("init",),
    "inspect": ("certificates", "logs", "services", "status"),
    "jobs": ("exec", "jobs", "run"),
    "project": ("down", "env", "up"),
    "replicas": ("add", "rep", "restart", "rm", "scale"),
    "revert_upgrade": ("revert-upgrade",),
    "ring": ("ring",),
    "rollback": ("rollback",),
    "setup": ("setup",),
    "traffic": ("client", "get", "pause", "resume"),
}

_FUNCTION_NAMES = {"exec": "exec_command", "run": "run_command"}


class _OperatorGroup(click.Group):
    def list_commands(self, ctx: click.Context) -> list[str]:
        return sorted(name for names in _COMMANDS_BY_MODULE.values() for name in names)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        for module, names in _COMMANDS_BY_MODULE.items():
            if cmd_name in names:
                members = vars(import_module(f"loadbalancer.cli.commands.{module}"))
                command: click.Command = members[_FUNCTION_NAMES.get(cmd_name, cmd_name.replace("-", "_"))]
                return command
        return None


operator_commands = _OperatorGroup()
"""The commands that `root.commands` lists together with `serve`."""
