"""Resolves, pulls, loads and reads images.

The modules, in reading order:

- `resolver`: resolves, pulls and retains images.
- `pulled`: removes the images that a service has pulled and no longer needs.
- `sample`: selects the sample's image if several clones share an engine.
- `files`: copies files out of an image.
- `loader`: loads uploaded images into the engine.
- `registry_auth`: registry credentials from `docker login`.
"""
