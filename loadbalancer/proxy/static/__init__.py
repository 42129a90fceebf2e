"""Static files (`--static`): decides which file a request gets, and with which headers.

`proxy.core.static_handler` sends the response. The modules, in reading order:

- `site`: maps request paths to the files of a service's versions. No I/O.
- `pages`: tells the page check of a deployment which pages a version has. No I/O.
- `file_types`: media types, and the recognition of hashed file names.
- `conditions`: conditional and range requests. No I/O.
- `site_loader`: follows the published plan, and loads its manifests in a thread.
- `content_cache`: keeps small files in memory.
- `open_files`: keeps large files open, and tells whether a part of one is in the page cache.
"""
