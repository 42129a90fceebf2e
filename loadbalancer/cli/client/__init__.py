"""The client of the admin API, and its transports.

The modules, in reading order:

- `run_client`: connects the terminal to a remote command.
- `admin_client`: the HTTP client for the admin API.
- `docker_exec`: connects that client to the admin API in a container.
- `relay`: carries those connections over the pipes of `docker exec`.
- `upload`: uploads an image or a folder.
- `resumable_transfer`: chunked uploads that survive connection failures.
"""
