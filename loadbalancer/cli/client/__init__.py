"""The client of the admin API, and its transports.

The modules, in reading order:

- `admin_client`: the client, with a typed method for each endpoint.
- `waiting`: the retry policy, and polling.
- `connection`: sends requests, and explains why they got no response.
- `token_connector`: sends a generated admin token to the load balancer that it belongs to.
- `response`: chooses the error of a response by its code.
- `ended_work`: names the workers and jobs that a command has ended.
- `server_release`: refuses a server from before 2.0.
- `server_clock`: orders the server's events and this machine's by their ages.
- `ssh`: runs commands on a server.
- `dashboard_proxy`: serves the dashboard of any address on loopback.
- `relay_connector`: connects to the admin API in a container or on a server.
- `relay`: carries those connections over the pipes of `docker exec`.
- `upload`: uploads an image or a folder.
- `resumable_transfer`: chunked uploads that survive connection failures.
- `run_client`: connects the terminal to a remote command.
- `backup`: downloads and uploads a backup.
- `dumps`: finds the dump of a database that a backup lacks.
- `containers`: finds the load balancer of a Compose project.
"""
