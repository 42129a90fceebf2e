"""The admin API: a thin Quart application that translates HTTP requests into calls to the pool.

The modules, in reading order:

- `app`: creates the application with the core's routes. `platform.endpoints` adds the others.
- `error_handlers`: converts errors into responses.
- `idempotency`: deduplicates retried requests by their `Idempotency-Key`.
- `openapi`: generates `/lb/openapi.json`.
- `server`: Hypercorn on the private admin socket and on the peer port.
"""
