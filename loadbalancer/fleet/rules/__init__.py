"""The rules by which a fleet judges, names and scales its replicas.

The modules, in reading order:

- `names`: generated hostnames and ring numbers.
- `timing`: intervals, timeouts and restart backoff.
- `busy_detection`: classifies an unresponsive replica as busy or dead.
- `shared_outage`: limits how long replicas are kept while all heartbeats fail.
- `outlier_detection`: finds replicas that fail more often than the others.
- `backups`: whether a replica of weight 0 is likely to do better than its primaries.
- `ejection_verdict`: whether a replica that has failed requests is ejected.
- `stuck_detection`: finds replicas that pass heartbeats but complete no request.
- `unanswered_requests`: the evidence that a replica leaves some of its requests unanswered.
- `failure_rates`: a statistical comparison of two failure rates.
- `autoscale_policy`: computes the replica count from the load.
- `reason_codes`: failure reasons with stable codes.
- `exit_reasons`: messages that explain why an instance exited.
- `page_check`: judges a page of a new version against the old one.
- `member_list_delivery`: tracks the delivery of the member list to each replica.
- `deprecated`: released rules that the fleet no longer applies.
"""
