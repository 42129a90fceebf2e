"""Formats and prints what the commands show.

The modules, in reading order:

- `terminal`: tables and text for 80-column terminals.
- `steps`: prints steps with their times, and a spinner on a terminal.
- `messages`: prints warnings and notes, wrapped for a terminal.
- `stdout`: writes raw output, and reports its failures.
- `hints`: writes the commands that a message suggests, with the running command's options.
- `problems`: lays out a problem, with its output and its remedies.
- `plan_notes`: the notes of a plan.
- `consent`: asks about the costs of a plan, and sends the change with the answer.
- `ring_chart`: draws the hash ring as an SVG chart.
- `systemd`: generates a systemd unit.
"""
