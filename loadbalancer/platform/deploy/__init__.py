"""Rolling deployments and rollbacks, driven by a pure state machine.

The modules, in reading order:

- `request`: the parameters of a deployment.
- `deployer`: accepts and records deployments and rollbacks.
- `preparation`: resolves a new version, runs its commands and stores its static files.
- `job_data`: fails a deployment whose command has written data outside its volumes. No I/O.
- `entry_point`: explains the commands that an image's entry point may never run. No I/O.
- `rollout`: the state machine that decides each step. No I/O.
- `run`: the in-memory state of the rollout in progress.
- `runner`: applies the state machine's decisions, and saves its progress.
- `switch`: keeps the options in effect in step with the version that serves.
- `count_limits`: gives a new version no more replicas than a lower count allows. No I/O.
- `down_servers`: the external servers that a change of their list does not wait for. No I/O.
- `server_recheck`: repeats a failed request on the ejected servers of a new list.
- `page_checker`: compares the pages of a new version with those of the old one.
- `exposure`: refuses a protected process that listens beyond loopback. No I/O.
- `cold_start`: what may run while an edit replaces a version that is stopped.
- `old_version`: starts the old version for that comparison, after a restart.
- `page_request`: requests one of the `check-paths` from a replica.
- `verdict`: decides whether to promote the new version, to wait, or to roll back. No I/O.
- `version_stats`: request outcomes for the old and the new version.
- `failure_tracker`: when and where the two versions have failed.
- `group`: a service's part in a change that it shares with other services.
- `group_decision`: what a service must do because of the other services in its change.
- `static_files`: stores and publishes the static files of the versions.
- `new_volumes`: starts a version's new volumes with the files of the running containers.
- `detached_data`: finds the data that leaves the site when one version takes the place of another.
- `accepted_loss`: tells the backend which containers a change has removed with consent.
- `version_folder`: takes over the data of process replicas, and repeats a build whose variables change.
- `new_hosts`: obtains the certificates for a new version's hosts.
- `own_data`: recognizes a service whose earlier version may be unable to read its data. No I/O.
- `rollback_note`: names the variables and workers that a rollback changes. No I/O.
- `history`: lists the versions, and finds their drift from the configuration.
- `drift_log`: logs that drift at startup and at shutdown.
"""
