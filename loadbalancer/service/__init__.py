"""The service behind the load balancer: image or command, environment, volumes and limits of a replica.

The modules, in reading order:

- `version`: the values `ServiceSpec` and `Version`.
- `options`: the options that make them.
- `words`: the forms of `docker run`.
- `env_file`: files of variables, as Compose reads them.
- `text_file`: reads files as people save them.
"""
