"""Version folders: the code of process replicas, and the data that outlives a version.

The modules, in reading order:

- `manager`: creates, deduplicates and removes version folders.
- `store`: the on-disk layout of version folders.
- `exchange`: swaps files and directories between two folders.
- `index`: tells without reading them which files of a version folder are unchanged.
- `persistent_paths`: links the paths of `persist` in each version folder to the data.
- `file_kinds`: tells databases and uploads from generated files.
- `replaced_links`: finds the links that a program has deleted or replaced, and keeps its saves.
- `written_files`: finds the files that an application has written into its folder.
- `build_isolation`: keeps the data out of the reach of a build.
- `data_merge`: adds the files of earlier folders, or of a renamed service, to the data.
- `widening`: makes a directory persistent of which a part is persistent already.
- `data_comparison`: finds what a switch to another folder does to the data.
- `procfile_reader`: reads a version's Procfile from its folder or image.
"""
