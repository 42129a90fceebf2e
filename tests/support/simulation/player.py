"""Sends the web page's commands to a `SimulationPlayer`."""

import json

from analysis.simulation.page import site


def send_command(player, do, **arguments):
    return json.loads(player.handle_command(json.dumps({"do": do, **arguments})))


def start(player, *options, code=site.EXAMPLE_SOURCE, do="open", **more):
    return send_command(player, do, code=code, name="mine", options=options, **more)
