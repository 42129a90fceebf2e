"""The core's route handlers, with one module for each group of endpoints.

The modules, in reading order:

- `replicas`: `/rep`, `/add`, `/rm`, `/lb/replicas` and `/lb/scaling`.
- `ring`: `/lb/ring`.
- `pause`: `/lb/pause` and `/lb/resume`.
- `health`: `/lb/health`. A leader and a standby each register it with their own view of the services.
- `dashboard`: serves the dashboard's static files at `/lb/`.
"""
