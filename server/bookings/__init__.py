"""The `bookings` service: stateless nodes that share one database and never double-book a seat.

No node holds state that another node needs. Each transaction checks the capacity under a lock and stores its
idempotency key atomically with its changes. `rules`, `cache` and `retry_schedule` do no I/O.

The modules, in reading order:

- `rules`: business rules for capacity and holds.
- `cache`: a per-node LRU cache with bounded staleness.
- `cache_journal`: the latest reads, writes and invalidations, for the page.
- `retry_schedule`: the retry policy for outbox messages.
- `database`: runs transactions with timeouts and retries on SQLite or PostgreSQL.
- `postgresql_url`: turns a provider's URL into the arguments of a connection.
- `sqlite_file`: detects a removed or replaced SQLite file.
- `schema`: table definitions and dialect-specific SQL functions.
- `migration`: creates the schema and checks its version at startup.
- `earlier_keys`: reads the idempotency keys of earlier releases.
- `queries`: read queries.
- `transactions`: write transactions for offers and bookings.
- `holds`: expiry of holds.
- `statements`: prebuilt statements for frequent transactions.
- `outbox`: the transactional outbox for confirmations.
- `database_monitor`: database health checks and cache revalidation.
- `node`: wires up the components and reports statistics.
- `app`: the HTTP API.
- `request_models`: request parsing and validation.
- `responses`: JSON responses and error mapping.
- `serializers`: renders database rows as JSON.
- `tracing`: trace context and request timing.
- `settings`: environment variables.
- `errors`: the exception for an unavailable database.
"""
