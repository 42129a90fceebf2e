"""The file format of a backup.

The modules, in reading order:

- `format`: the manifest of a backup.
- `file`: writes and verifies a backup file.
- `folder_archive`: packs and unpacks a version folder for a backup.
- `databases`: the databases that cannot be copied while they run.
- `data_tool`: the program that packs and unpacks persistent paths and volumes.
- `data_stream`: talks to that program, and parses its output.
"""
