"""Sample applications for replicas: a minimal Quart app and three stateful services.

The modules, in reading order:

- `services`: registry of the services that `python -m server NAME` can run.
- `serving`: runs an ASGI app until SIGTERM or SIGINT.
- `h2c`: passes HTTP/2 connections from Uvicorn to Hypercorn.
- `app`: the default sample app, with `/home` and `/heartbeat`.
- `faults`: lets the dashboard's playground break a replica of the default sample.
- `inline_connection`: lets the default app handle a request without extra tasks.
- `greeting`: display names and the greeting at `GET /`.
- `background`: supervised background tasks.
- `log_codes`: stable codes for log records.
- `environment`: loads settings from environment variables.
- `url_encoding`: validates the percent-encoding of paths and queries.
- `web_page`: serves a service's web page and the shared assets.
- `request_limit`: stops buffering a request body at its size limit.
- `rejection`: the exception and error messages for rejected requests.
- `container_health_check`: the `HEALTHCHECK` of the image.
"""
