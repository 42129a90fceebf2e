"""Formats and prints what the commands show.

The modules, in reading order:

- `systemd`: generates a systemd unit.
- `change_progress`: follows the changes that `apply` and `up` have started.
- `interruption`: says what continues after Ctrl-C, and how to abort it.
- `plan_notes`: the notes of a plan, and their confirmation.
- `hints`: writes the commands that a message suggests, with the running command's options.
- `job_output`: prints the output of jobs as it arrives.
- `deploy_progress`: follows a deployment, and describes how it has ended.
- `deployment_steps`: turns the states of a deployment into steps.
- `certificates`: waits for the certificates of a service, and says why one is missing.
- `outcome`: says which version serves, and at which URLs.
- `steps`: prints steps with their times, and a spinner on a terminal.
- `status`: prints the status, once or live.
- `status_render`: renders the status for a terminal.
- `versions`: prints the versions of a service.
- `stdout`: writes raw output, and reports its failures.
- `terminal`: tables and text for 80-column terminals.
- `ring_chart`: draws the hash ring as an SVG chart.
"""
