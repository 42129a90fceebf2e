"""Collects the commands for managing a load balancer, such as `deploy`, `scale` and `logs`, in one group.

`--help` imports every module named here, so a command imports rich, pydantic and the modules that use them
when it runs.
"""

import click

from loadbalancer.cli.commands.config import apply, forget
from loadbalancer.cli.commands.cron import cron
from loadbalancer.cli.commands.deploy import deploy, rollback, versions
from loadbalancer.cli.commands.destroy import destroy
from loadbalancer.cli.commands.hot_restart import hot_restart
from loadbalancer.cli.commands.inspect import certificates, logs, services, status
from loadbalancer.cli.commands.jobs import jobs, run_command
from loadbalancer.cli.commands.project import down, env, up
from loadbalancer.cli.commands.replicas import add, rep, restart, rm, scale
from loadbalancer.cli.commands.ring import ring
from loadbalancer.cli.commands.traffic import client, get, pause, resume


@click.group(
    commands=[
        *(rep, add, rm, scale, restart),
        *(up, down, env),
        *(deploy, rollback, versions),
        *(apply, forget, hot_restart, destroy),
        *(status, services, certificates, logs),
        *(get, client, pause, resume),
        *(run_command, jobs, cron),
        ring,
    ]
)
def operator_commands() -> None:
    """Group of the operator commands, which `root.commands` lists together with `serve`."""
