"""The life of replicas: how many there should be, who they are, and what keeps them alive.

The modules, in reading order:

- `replica`: one replica, with its instances.
- `plan`: decides the next actions. Pure.
- `fleet`: the loop that carries them out, and the orders that change what should run.
- `board`: all replicas, and who hears of changes.
- `lock`: guards the board.
- `runner`: one task for each instance.
- `timing`: intervals, limits and pauses.
- `waiting`: waits for the first of several events.
- `names`: the names of replicas.
- `state`: what `/lb/replicas` shows.
- `journal`: each event to the log, the event stream and the metrics.
- `output`: what replicas write.
- `pausing`: all requests wait.

Health:

- `health`: whether an instance is alive, and answers well.
- `silence`: whether one that is silent is busy or dead. Pure.
- `heartbeat`: asks it.
- `http2_heartbeat`: the same with HTTP/2.
- `replica_client`: our own requests to replicas.
- `load`: the load that a replica reports.
- `outliers`: which replicas fail more than the others. Pure.
- `tally`: whether one side clearly fails more. Pure.

What should run:

- `document`: the value.
- `writer`: keeps it written down.
- `changed_options`: what a start was told anew.

Deployments and scaling:

- `deployment`: decides the steps of a deployment. Pure.
- `deployer`: orders another version.
- `deployment_request`: what is asked of it.
- `traffic`: the requests of each version.
- `beforehand`: runs a command once before the first replica of a version.
- `scaling`: decides N from the load. Pure.
- `scaler`: orders it.

Replicas that know each other:

- `membership`: who has to be told of which members. Pure.
- `announcer`: tells them.
- `token`: the secret that they share.
"""
