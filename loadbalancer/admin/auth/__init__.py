"""Authentication and CSRF protection for the admin API.

The modules, in reading order:

- `token_auth`: requires the admin token or a session, unless a request is open to guests.
- `access`: the tokens, and the advice for a client without one.
- `guests`: the routes that need no token while only the samples have run.
- `sessions`: dashboard sessions and login throttling.
- `csrf`: rejects mutating cross-site requests.
"""
