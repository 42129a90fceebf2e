"""The dashboard's playground, which sends traffic to the default sample and breaks its replicas.

The modules, in reading order:

- `session`: decides where the playground is available, and undoes its changes once the page has closed.
- `traffic`: sends requests through the load balancer's own port.
- `faults`: tells replicas to crash, freeze, slow down or fail.
"""
