"""The service `likes`: counters of topics, without a database, replicated by gossip.

The modules, in reading order:

- `value`: the replicated value of `likes`: one counter for each topic.
- `app`: the HTTP of `likes`.
"""
