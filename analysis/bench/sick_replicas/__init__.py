"""Measures the failed requests and the latency of this load balancer, HAProxy and nginx with sick replicas.

- `scenarios`: the faults and the traffic.
- `contenders`: configures and starts the load balancers.
- `measurement`: runs scenarios.
- `static_files`: requests the files of each served page.
- `report`: the tables and the chart.
"""
