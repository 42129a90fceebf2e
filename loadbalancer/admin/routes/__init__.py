"""The route handlers of the admin API, with one module for each group of endpoints.

The modules, in reading order:

- `replicas`: `/rep`, `/add`, `/rm`, `/lb/replicas` and `/lb/scaling`.
- `services`: `/lb/services` and the per-service paths under it.
- `apply`: `PUT /lb/services`, which applies a configuration file.
- `deployments`: `/lb/deploy` and `/lb/versions`.
- `processes`: `/lb/processes`, which lists and scales process types.
- `jobs`: `/lb/run` and `/lb/jobs`.
- `pause`: `/lb/pause` and `/lb/resume`.
- `cron`: `/lb/cron`.
- `projects`: `up`, `down` and `env`.
- `rollback`: undoes the last change in all its services.
- `uploads`: receives images and folders.
- `health`: `/lb/health`.
- `logs`: `/lb/logs`.
- `events`: `/lb/events`.
- `certificates`: `/lb/certificates`.
- `ring`: `/lb/ring`.
- `status`: `/lb/status`.
- `dashboard`: serves the dashboard's static files at `/lb/`.
- `backup`: `/lb/backup` and `/lb/restore`.
"""
