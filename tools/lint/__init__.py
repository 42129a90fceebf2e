"""Project-specific lint rules. `make check` runs each module, directly or as a mypy plugin."""
