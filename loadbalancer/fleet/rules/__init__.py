"""The rules by which a pool judges, names and scales its replicas.

The modules, in reading order:

- `health`: the rules that judge a replica, with the table of the five loops that apply them.
- `names`: generated hostnames and ring numbers.
- `timing`: intervals, timeouts and restart backoff.
- `autoscale_policy`: computes the replica count from the load.
- `memory_limit`: chooses the replica that `max-memory-restart` restarts.
- `reason_codes`: failure reasons with stable codes.
- `exit_reasons`: messages that explain why an instance exited.
- `page_check`: judges a page of a new version against the old one.
- `member_list_delivery`: tracks the delivery of the member list to each replica.
"""
