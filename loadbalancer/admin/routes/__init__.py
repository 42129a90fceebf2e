"""The route handlers of the admin API, with one module for each group of endpoints.

The modules, in reading order:

- `replicas`: `/rep`, `/add`, `/rm`, `/lb/replicas` and `/lb/scaling`.
- `pause`: `/lb/pause` and `/lb/resume`.
- `health`: `/lb/health`.
- `events`: `/lb/events`.
- `ring`: `/lb/ring`.
- `dashboard`: serves the dashboard's static files at `/lb/`.
"""
