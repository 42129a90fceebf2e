"""Runs commands to completion in a version of a service, on demand or on a schedule.

The modules, in reading order:

- `runner`: runs commands to completion in a version.
- `cron`: starts jobs on a schedule.
"""
