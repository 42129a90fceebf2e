"""The endpoints that the platform adds to the core's admin API.

The modules, in reading order:

- `app`: registers all routes.
- `context`: the service that the current request addresses.
- `services`: `/lb/services` and the per-service paths under it.
- `apply`: `PUT /lb/services`, which applies a configuration file.
- `deployments`: `/lb/deploy` and `/lb/versions`.
- `processes`: `/lb/processes`, which lists and scales process types.
- `jobs`: `/lb/run` and `/lb/jobs`.
- `cron`: `/lb/cron`.
- `projects`: `up`, `down` and `env`.
- `rollback`: undoes the last change in all its services.
- `uploads`: receives images and folders.
- `logs`: `/lb/logs`.
- `certificates`: `/lb/certificates`.
- `status`: `/lb/status`.
- `health`: tells `/lb/health` which services are ready.
- `events`: `/lb/events`.
- `backup`: `/lb/backup` and `/lb/restore`.
- `run_session`: relays a command's output to its client.
- `serializers`: converts values to the types of `api`.
"""
