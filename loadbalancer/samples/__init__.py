"""What the load balancer knows about the sample services in `server`, and how it cleans up after them.

- `compose`: makes the sample follow Compose's `up --build` and `down --volumes`.
- `cleanup`: removes what the samples have left in Docker.
- `former_fleet`: finds the state that a sample saved before it had a fleet of its own.
"""
