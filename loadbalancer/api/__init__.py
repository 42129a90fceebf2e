"""The JSON documents of the admin API, as types that the server and the client share.

The types are `TypedDict`s, because importing pydantic would slow down every command. They come from
`typing_extensions`, which pydantic requires before Python 3.12 to generate the OpenAPI document. That
document publishes their names and docstrings.

A type describes the `message` that this release sends. The client reads a field with `get` if a server of an
earlier release omits it.

The modules, in reading order:

- `commands`: the commands that a message suggests.
- `replicas`: replicas, process types and autoscaling.
- `deployments`: deployments, versions and their variables.
- `jobs`: jobs and cron jobs.
- `uploads`: uploads of images and folders.
- `status`: the state of the whole load balancer.
- `plan`: the plan of a configuration change, and the responses that contain it.
- `backup`: the result of a restore.
- `advice`: the commands and remedies that messages suggest.
- `error_codes`: the stable codes of errors.
- `log_codes`: the stable codes of log records.
- `defaults`: the defaults and names that the client commands share with the server.
"""
