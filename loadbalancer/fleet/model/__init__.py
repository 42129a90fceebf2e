"""Domain model: the types and interfaces that the pool and the backends share.

The modules, in reading order:

- `replica`: a stable identity and its instances.
- `replacement_state`: the instances of a replacement, and its states.
- `replacement`: temporary replacements, which instances may overlap, and what is left of replaced ones.
- `compose`: what only a replica of a Compose service needs.
- `identity`: the hostname and number of a replica or a job.
- `instance`: one container or process, with its phase.
- `instance_health`: what heartbeats and requests have shown about an instance.
- `instance_runtime`: what an instance runs, and what its backend reports about it.
- `inspector`: the backend's functions for looking into a running instance.
- `replica_set`: the observed state of all replicas, and its observers.
- `options`: the pool's options, as one immutable value.
- `backend`: the interface that a backend implements to run instances, and its optional ones.
- `storage`: the interface to the place where a desired state is saved.
- `version_source`: the interface that chooses the version of a new replica.
- `job_streams`: the standard streams of a command to which a client is attached.
- `external`: rules for a version whose servers run elsewhere.
- `output_feed`: an instance's output, with the time of each line.
- `dependencies`: waits for the services that a pool depends on.
- `freeze_gate`: keeps starts and stops apart from freezes.
- `version_gate`: the interface that keeps versions with different request settings apart.
- `update_order`: whether a replica's new instance may run next to its old one.
- `unattended_restart`: the time that an instance gets to finish its work, if nobody has ordered its restart.
- `process_plan`: which process types run, and which workers to add and remove.
- `output_tail`: reads the last output of a running instance.
- `heartbeat_log`: a replica's latest heartbeat results, for the dashboard.
- `replica_health`: how sick a replica is, and which ones to remove first.
- `replica_load`: the load that a replica reports.
- `shared_secret`: the secret shared by the replicas and the load balancer.
- `container_data`: the files that a container has written outside its named volumes.
- `backup_driver`: how a backup reaches the images and volumes of a backend.
"""
