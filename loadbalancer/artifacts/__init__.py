"""Content-addressed upload and storage of images and folders, for deploying without a registry.

The client describes an artifact, and the load balancer responds with the parts that it is missing. The client
uploads those and repeats the request. Every request is safe to retry. None changes the running replicas; a
separate deployment does that.

The modules, in reading order:

- `uploads`: resumable chunked uploads, named by digest.
- `disk`: file I/O in a thread, with readable errors.
- `image`: image metadata, and the archives of `docker save` and `docker load`.
- `manifest`: the folder manifest, and validation of its paths and links.
- `file_selection`: selects the files of a folder to upload.
- `withheld_files`: finds the configuration and secret files that are never published.
- `dockerignore`: tells whether a file is part of a build context.
- `folder_index`: tells without reading them which files of a version folder are unchanged.
- `folder_store`: the on-disk layout of version folders.
- `file_kinds`: tells databases and uploads from generated files.
- `persistent_paths`: links the paths of `persist` in each version folder to the data.
- `written_files`: finds the files that an application has written into its folder.
- `build_isolation`: keeps the data out of the reach of a build.
- `data_merge`: adds the files of earlier folders, or of a renamed service, to the data.
- `data_comparison`: finds what a switch to another folder does to the data.
- `folder_manager`: creates, deduplicates and removes version folders.
- `static_tree`: reads a directory of static files, and resolves its symlinks.
- `static_store`: the on-disk layout of static files and their manifests.
- `static_checks`: finds stale precompressed files, and pages that declare their own charset.
- `static_manager`: copies the static files of versions into the store, and removes them.
- `procfile_reader`: reads a version's Procfile from its folder or image.
- `backup_format`: the manifest of a backup.
- `backup_file`: writes and verifies a backup file.
- `folder_archive`: packs and unpacks a version folder for a backup.
"""
