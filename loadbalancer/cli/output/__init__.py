"""Formats and prints what the commands show.

The modules, in reading order:

- `systemd`: generates a systemd unit.
- `plan_notes`: the notes of a plan, and their confirmation.
- `hints`: writes the commands that a message suggests, with the running command's options.
- `steps`: prints steps with their times, and a spinner on a terminal.
- `stdout`: writes raw output, and reports its failures.
- `terminal`: tables and text for 80-column terminals.
- `ring_chart`: draws the hash ring as an SVG chart.
"""
