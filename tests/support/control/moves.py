"""Deploys and moves a project on the simulated control plane."""

import tomllib
from unittest import mock

from loadbalancer.platform.backup.data_export import DataExporter

CRON = '[service.shop.cron.bill]\nschedule = "* * * * *"\ncommand = "50"\n'


async def move(world, project="", *, confirm=True):
    exporter = DataExporter(world.controllers, mock.Mock())
    begun = await world.lb.spawn(exporter._begin_move({project}))
    return await world.lb.spawn(exporter.confirm_move(begun.lease.id)) if confirm else None


async def up(world, text, **fields):
    services = {name: {"options": table} for name, table in tomllib.loads(text)["service"].items()}
    status, _ = await world.admin_request(
        "PUT", "/lb/projects/shop", {"file": "lb.toml", "services": services, **fields}
    )
    await world.settle()
    return status
