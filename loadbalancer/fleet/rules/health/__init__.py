"""The rules that judge a replica. They are pure: five loops collect the evidence, and apply the verdicts.

Loop        Evidence                  Rules                Run by                    Remedy
----------  ------------------------  -------------------  ------------------------  -----------------------
steering    penalties and loads       routing.steering     each proxy process        avoid the replica
ejection    `failures`                ejection_verdict     fleet.health.ejection     eject it for a while
probation   `unanswered` requests     stuck_detection      fleet.health.probation    eject, test, restart it
reporting   `overdue` requests        unanswered_requests  fleet.health.reporting    warn; /rm it first
heartbeats  misses and open requests  busy_detection       fleet.reconcile.planner   wait, or replace it

Steering lives in `routing`, because each process steers by its own requests. `proxy.core.outcomes` decides
how the end of a request is counted. A new rule belongs beside the rules of its loop. The module that runs the
loop must collect any new evidence for it, and `make grid` shows its effect.

The modules, in reading order:

- `request_outcomes`: the counts of a replica's requests, as the rules read them.
- `ejection_verdict`: whether a replica that has failed requests is ejected.
- `ejection_state`: how long an ejection lasts, whether it is a trial, and when the replica is half-open.
- `outlier_detection`: finds replicas that fail more often than the others.
- `backups`: whether a replica of weight 0 may do better than its primaries.
- `stuck_detection`: finds replicas that pass heartbeats but complete no request.
- `unanswered_requests`: finds replicas that leave some of their requests unanswered.
- `busy_detection`: classifies an unresponsive replica as busy or dead.
- `shared_outage`: limits how long replicas are kept while all heartbeats fail.
- `failure_rates`: a statistical comparison of two rates.
"""
