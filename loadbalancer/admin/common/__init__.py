"""Request parsing, response schemas and context that the admin routes share.

The modules, in reading order:

- `service_context`: the service that the current request addresses.
- `json_parsing`: parses JSON bodies.
- `validation`: converts validation errors into messages and error codes.
- `add_remove_requests`: the request model and validation errors of `/add` and `/rm`.
- `body_limits`: size limits for request bodies.
- `query_parsing`: parses query strings into models.
- `response_schemas`: the response schemas.
- `responses`: builds JSON responses.
"""
