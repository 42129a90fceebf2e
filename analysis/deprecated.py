"""Released names that nothing uses any more. `renamed.toml` directs their old paths here."""

__all__ = ["MAX_OUTPUT_CHARS"]

MAX_OUTPUT_CHARS = 10_000
