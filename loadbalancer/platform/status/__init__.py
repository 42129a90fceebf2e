"""Diagnoses services for `status`, `/lb/status` and the dashboard, with pure functions over observed state.

The modules, in reading order:

- `diagnosis`: derives a service's status, problem and suggested fix.
- `monitor`: collects the inputs of the diagnosis, and logs status changes.
- `summary`: combines the diagnoses into the overall status.
- `cron_problems`: describes the problems of cron jobs. No I/O.
- `ready_announcement`: ends the log of a start with the addresses to open.
- `traffic_sampler`: samples the traffic once per second.
"""
