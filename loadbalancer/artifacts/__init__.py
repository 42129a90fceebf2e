"""Content-addressed upload and storage of images and folders, for deploying without a registry.

The client describes an artifact, and the load balancer responds with the parts that it is missing. The client
uploads those and repeats the request. Every request is safe to retry. None changes the running replicas; a
separate deployment does that.

The modules, in reading order:

- `uploads`: resumable chunked uploads, named by digest.
- `disk`: file I/O in a thread, with readable errors.
- `image`: image metadata, and the archives of `docker save` and `docker load`.
- `manifest`: the folder manifest, and validation of its paths and links.
- `folder_depth`: refuses a folder that is nested too deeply.
- `git`: runs Git.
- `file_selection`: selects the files of a folder to upload.
- `gitignore`: matches paths against the patterns of a `.gitignore`.
- `missed_exclusions`: finds exclusions that do not exclude what they name.
- `withheld_files`: finds the configuration and secret files that are never published.
- `dockerignore`: tells whether a file is part of a build context.
"""
