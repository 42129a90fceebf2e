"""Request parsing, response schemas and context that the admin routes share.

The modules, in reading order:

- `service_context`: the pool that the current request addresses.
- `add_remove_requests`: the request model and validation errors of `/add` and `/rm`.
- `json_parsing`: parses JSON bodies.
- `query_parsing`: parses query strings into models.
- `validation`: converts validation errors into messages and error codes.
- `body_limits`: size limits for request bodies.
- `responses`: builds JSON responses.
- `response_schemas`: the response schemas.
"""
