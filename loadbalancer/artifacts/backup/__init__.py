"""The file format of a backup.

The modules, in reading order:

- `format`: the manifest of a backup.
- `file`: writes and verifies a backup file.
- `recognition`: tells a backup from other files, so that it is never published.
- `selection`: which data `--exclude` names, and which a backup lacks.
- `shared_layers`: sends each layer of the images only once.
- `folder_archive`: packs and unpacks a version folder for a backup.
- `databases`: recognizes the databases in a version folder.
- `data_tool`: the program that packs and unpacks persistent paths and volumes.
- `tool_protocol`: its roots, frames and messages.
- `packing`: its half that reads data for a backup.
- `unpacking`: its half that restores data.
- `tool_files`: the file operations that both halves share.
- `sqlite_copy`: copies an SQLite database that is in use.
- `spool`: the data tool's copies of the files that keep changing.
- `source_loader`: starts that program in any Python.
- `data_stream`: talks to that program, and parses its output.
"""
