"""Diagnoses services for `status`, `/lb/status` and the dashboard, with pure functions over observed state.

The modules, in reading order:

- `diagnosis`: derives a service's status, problem and suggested fix.
- `remedies`: the fixes for common failures of a program.
- `monitor`: collects the inputs of the diagnosis, and logs status changes.
- `summary`: the summary of a service, and the type of a problem.
- `problems`: lists the problems of all services, with suggested fixes.
- `cron_problems`: describes the problems of cron jobs. No I/O.
- `kept_data`: names the stopped containers that have data.
- `broken_links`: warns of persistent paths that no longer lead to the data.
- `unanswered_warning`: warns if all replicas leave requests unanswered.
- `failing_replicas`: warns of replicas that fail most requests, but stay in rotation.
- `crash_suspects`: names the requests that were in flight at several crashes.
- `routing_failures`: reports mistakes in a ring file or a policy file.
- `retries`: counts the recent retries and hedges.
- `urls`: the URLs of a service, and its certificates.
- `verdict`: puts the overall status into one line.
- `ready_announcement`: ends the log of a start with the addresses to open.
- `traffic_sampler`: samples the traffic once per second.
"""
