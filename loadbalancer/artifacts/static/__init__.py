"""Stores the static files of each version.

The modules, in reading order:

- `manager`: copies the static files of versions into the store, and removes them.
- `tree`: reads a directory of static files, and resolves its symlinks.
- `store`: the on-disk layout of static files and their manifests.
- `checks`: finds stale precompressed files, and pages that declare their own charset.
"""
