"""Deploys the project that an `lb.toml` describes.

The modules, in reading order:

- `file`: reads a project's file, and resolves its paths on the client.
- `dates`: rejects the TOML values that JSON lacks, for `apply` too.
- `code`: the folder or image of a project's service.
- `deployment`: the steps of `up`.
"""
