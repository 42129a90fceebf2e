"""Sends the same messages through the load balancer, nginx, HAProxy and Caddy, to see what each delivers.

- `cases`: the messages.
- `exceptions.toml`: the cases in which the load balancer is stricter than two peers, with the reasons.
- `wire`: a client and a server that write and read them, however invalid they are.
- `proxies`: runs the four proxies.
"""
