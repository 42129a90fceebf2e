"""Domain model: the types and pure decision functions that the fleet and the backends share.

The modules, in reading order:

- `options`: the fleet's options, as one immutable value.
- `timing`: intervals, timeouts and restart backoff.
- `backend`: the interface that a backend implements to run instances.
- `storage`: the interface to the place where a desired state is saved.
- `instance`: one container or process.
- `job_streams`: the standard streams of a command to which a client is attached.
- `external`: rules for a version whose servers run elsewhere.
- `replica`: a stable identity and its instances.
- `replica_set`: the observed state of all replicas, and its observers.
- `output_feed`: an instance's output, with the time of each line.
- `dependencies`: waits for the services that a fleet depends on.
- `version_source`: the interface that chooses the version of a new replica.
- `version_gate`: the interface that keeps versions with different request settings apart.
- `group_decision`: what a service must do because of the other services in its change.
- `update_order`: whether a replica's new instance may run next to its old one.
- `page_check`: judges a page of a new version against the old one.
- `process_plan`: which process types run, and which workers to add and remove.
- `names`: generated hostnames and ring numbers.
- `reason_codes`: failure reasons with stable codes.
- `exit_reasons`: messages that explain why an instance exited.
- `output_tail`: reads the last output of a running instance.
- `busy_detection`: classifies an unresponsive replica as busy or dead.
- `replica_load`: the load that a replica reports.
- `failure_rates`: a statistical comparison of two failure rates.
- `outlier_detection`: finds replicas that fail more often than the others.
- `autoscale_policy`: computes the replica count from the load.
- `member_list_delivery`: tracks the delivery of the member list to each replica.
- `shared_secret`: the secret shared by the replicas and the load balancer.
- `backup_driver`: how a backup reaches the images and volumes of a backend.
- `deprecated`: members that `Backend` and `Instance` had in earlier releases.
"""
