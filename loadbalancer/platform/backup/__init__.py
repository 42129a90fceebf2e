"""Creates and restores the backup of a server.

The modules, in reading order:

- `export`: describes the services for a backup, and streams their code.
- `removed_services`: finds the data of services that `down` has removed from a project.
- `inventory`: finds the persistent paths and volumes of a service.
- `data_export`: streams that data.
- `live_copy`: copies it as of one instant, with a freeze if need be.
- `unsaved_data`: finds the data that lies elsewhere.
- `restore`: restores a backup.
- `project_restore`: replaces the data of one project.
- `data_plan`: decides what either does with each persistent path and volume.
- `data_import`: receives the data, and puts that in place.
- `quiescing`: stops the services whose data is copied or replaced.
- `lease`: releases what a vanished client has left behind.
- `certificates`: copies certificates into a backup and back.
"""
