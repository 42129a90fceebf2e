"""Runs replicas as services of a Docker Swarm.

The modules, in reading order:

- `backend`: starts and stops instances.
- `service`: the configuration and labels of one service.
- `homes`: the services, one for each instance.
- `placement`: chooses the node. Pure.
- `mover`: moves replicas when nodes go and come.
- `tasks`: who has ended, by polling.
- `network`: the overlay.
- `references`: images, secrets, configs.
- `claim`: the claim to the fleet, as a config.
- `shelf`: what should run, as configs.
- `calls`: the calls to the engine.
"""
