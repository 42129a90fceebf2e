"""Converts what earlier releases have stored to the current format, when it is loaded.

This is the only package that knows old data. Everything else knows one shape of each document.

A migration takes plain JSON and returns it. It imports no model and reads no default, because those change,
whereas the meaning of a stored document must not. To change a format, raise `formats.FORMAT`, and give each
kind of document one more step.

The modules, in reading order:

- `formats`: the format number, and the loop that applies the steps.
- `service_state`: the steps for the state of one service.
- `service_list`: the steps for the list of services.
"""
