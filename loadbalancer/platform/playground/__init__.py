"""The dashboard's playground, which sends traffic to the default sample and breaks its replicas.

The modules, in reading order:

- `session`: decides where the playground is available, and undoes its changes once the page has closed.
- `choices`: lists the policies and the rings that the page offers.
- `traffic`: sends requests through the load balancer's own port.
- `faults`: tells replicas to crash, freeze, slow down or fail.
- `clicked_faults`: tells those faults from real ones.
- `experiment`: sends a fixed number of requests, and counts them by replica.
- `story`: records a sentence for everything that happens.
- `lanes`: reports what is waiting at present, and which replicas are avoided.
- `user_ring`: places the named users on the hash ring, and finds those who have moved.
- `stretch`: explains a user's replica by the next virtual servers and the load bound.
- `suggestions`: says what to click next.
- `reset`: returns the sample to its first start.
"""
