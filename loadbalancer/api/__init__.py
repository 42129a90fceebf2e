"""What the server and the client share: the admin API's JSON documents, its codes and its defaults.

The documents are `TypedDict`s, because importing pydantic would slow down every command. They come from
`typing_extensions`, which pydantic requires before Python 3.12 to generate the OpenAPI document. That
document publishes their names and docstrings.

A type describes the `message` of a response. An optional field is omitted where it does not apply.

The modules, in reading order:

- `replicas`: replicas, process types and autoscaling.
- `status`: the state of the whole load balancer.
- `deployments`: deployments, versions and their variables.
- `plan`: the plan of a configuration change, and the responses that contain it.
- `findings`: what a check has found, which becomes a note of the plan.
- `consent`: what a change can cost, and how a request consents to that.
- `jobs`: jobs and cron jobs.
- `uploads`: uploads of images and folders.
- `backup`: the result of a restore.
- `error_codes`: the stable codes of errors.
- `log_codes`: the stable codes of log records.
- `release`: the header with the sender's release.
- `commands`: the commands that a message suggests.
- `problems`: the parts of a problem: what has failed, the output and the remedies.
- `advice`: the remedies that several messages suggest.
- `destinations`: the `--destination` of a suggested `up`.
- `defaults`: the defaults and names that the client commands share with the server.
"""
