"""Collects the commands for managing a load balancer, such as `deploy`, `scale` and `logs`, in one group.

`--help` imports every module named here, so a command imports rich, pydantic and the modules that use them
when it runs.
"""

import click

from loadbalancer.cli.config_commands import apply, forget
from loadbalancer.cli.cron_commands import cron
from loadbalancer.cli.deploy_commands import deploy, rollback, versions
from loadbalancer.cli.destroy_command import destroy
from loadbalancer.cli.hot_restart_command import hot_restart
from loadbalancer.cli.inspect_commands import certificates, logs, services, status
from loadbalancer.cli.job_commands import jobs, run_command
from loadbalancer.cli.project_commands import down, env, up
from loadbalancer.cli.replica_commands import add, rep, restart, rm, scale
from loadbalancer.cli.ring_command import ring
from loadbalancer.cli.traffic_commands import client, get, pause, resume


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
    """Group of the operator commands, which `commands.commands` lists together with `serve`."""
