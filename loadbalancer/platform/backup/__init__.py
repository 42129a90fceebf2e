"""Creates and restores the backup of a server.

The modules, in reading order:

- `export`: describes the services for a backup, and streams their code.
- `restore`: restores a backup.
- `certificates`: copies certificates into a backup and back.
"""
