"""The JSON documents of the admin API, as types that the server and the client share.

The types are `TypedDict`s, because importing pydantic would slow down every command.
"""
