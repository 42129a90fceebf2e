"""Follows deployments, jobs and the status through the admin API, and prints their progress.

The modules, in reading order:

- `change_progress`: follows the changes that `apply` and `up` have started.
- `interruption`: says what continues after Ctrl-C, and how to abort it.
- `job_output`: prints the output of jobs as it arrives.
- `deploy_progress`: follows a deployment, and describes how it has ended.
- `deployment_steps`: turns the states of a deployment into steps.
- `restart_watcher`: says so if a replica goes down during `restart`.
- `verdict`: decides whether a command has succeeded, by what a visitor gets.
- `certificates`: waits for the certificates of services, and says why one is missing.
- `proxies`: checks the proxies in front of a Compose project's load balancer.
- `port_probe`: the program that tries their ports.
- `outcome`: says which version serves, and at which URLs.
- `rollback_plan`: prints the plan of a rollback.
- `nothing_to_undo`: what `rollback` says and checks after a failed change.
- `status`: prints the status, once or live.
- `status_verdict`: makes the status agree with `verdict` about what serves.
- `status_render`: renders the status for a terminal.
- `server_problems`: ends `setup` and `hot-restart` with the problems of all services.
- `versions`: prints the versions of a service.
- `project_changes`: prints the changes of a project across its services.
"""
