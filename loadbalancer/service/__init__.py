"""The service behind the load balancer: image or command, environment, volumes and limits of a replica.

The modules, in reading order:

- `version`: the values `ServiceSpec` and `Version`.
- `options`: the options that make them.
- `front`: the options of what stands in front of the service.
- `passwords`: its users, in the lines of `htpasswd`.
- `words`: the forms of `docker run`.
- `env_file`: files of variables, as Compose reads them.
- `text_file`: reads files as people save them.
"""
