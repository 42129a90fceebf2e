"""Markdown formatting that the generators of the reference pages share."""

import re


def escape_prose(text: str) -> str:
    """Escape the characters that Markdown would interpret outside code spans."""
    parts = re.split(r"(`[^`]*`)", text)
    parts[::2] = [re.sub(r"([*<|])", r"\\\1", part) for part in parts[::2]]
    return "".join(parts)
