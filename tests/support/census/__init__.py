"""The folder that `AgingServer` puts on the `PYTHONPATH` of its load balancer."""
