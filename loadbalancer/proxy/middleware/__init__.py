"""Per-service middleware chain for requests and responses.

`proxy.core.handler` runs the middleware in the order that `chain` defines. A service without middleware has
no `MiddlewareChain`, so its requests incur no overhead.

The modules, in reading order:

- `base`: the middleware interfaces and the per-request context.
- `chain`: builds a service's middleware in order.
- `host_redirect`: redirects to the primary host.
- `ip_allowlist`: restricts access by client address.
- `rate_limit`: per-client rate limiting.
- `skip_auth_preflight`: exempts CORS preflights from authentication.
- `basic_auth`: HTTP Basic authentication.
- `password_checks`: queues and shares its bcrypt checks.
- `password_remover`: keeps its passwords from the application on other paths.
- `forward_auth`: delegates access decisions to an authentication service.
- `auth_client`: sends subrequests to that service.
- `auth_connections`: the connection pool for subrequests.
- `header_patterns`: header names with wildcards.
- `headers`: sets and removes headers.
- `route_tables`: the controls, redirects and headers of single paths.
- `private_cache`: keeps authentication cookies out of shared caches.
- `compression`: response compression.
- `etags`: ETags of compressed responses.
- `encoders`: zstd, br and gzip encoders, and content coding negotiation.
"""
