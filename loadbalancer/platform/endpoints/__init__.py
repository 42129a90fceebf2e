"""The endpoints that the platform adds to the core's admin API.

The modules, in reading order:

- `app`: registers all routes.
- `context`: the service that the current request addresses.
- `consent`: the parameters `check` and `consent`.
- `services`: `/lb/services` and the per-service paths under it.
- `projects`: `up`, `down` and `env`.
- `apply`: `PUT /lb/services`, which applies a configuration file.
- `deployments`: `/lb/deploy` and `/lb/versions`.
- `rollback`: undoes the last change in all its services.
- `uploads`: receives images and folders.
- `processes`: `/lb/processes`, and the commands that scale, restart and remove replicas.
- `ended_work`: `/lb/ended-work`, the workers and jobs that a change has ended.
- `jobs`: `/lb/run` and `/lb/jobs`.
- `run_session`: relays a command's output to its client.
- `cron`: `/lb/cron`.
- `logs`: `/lb/logs`.
- `status`: `/lb/status`.
- `slow_checks`: its checks of the versions that an earlier release has deployed.
- `health`: tells `/lb/health` which services are ready.
- `events`: `/lb/events`.
- `playground`: `/lb/playground`, with which the dashboard tries the default sample.
- `certificates`: `/lb/certificates`.
- `backup`: `/lb/backup` and `/lb/restore`.
- `upgrade`: `/lb/revert-upgrade`, and the wait of each change for a pending upgrade.
- `serializers`: converts values to the types of `api`.
"""
