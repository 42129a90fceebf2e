"""Finds numbers that were probably meant in another unit."""


def describe_seconds(seconds: float) -> str:
    """Check a duration. Whoever means a long time writes 1800 or 3600, and seldom 2000 or 30000."""
    if seconds >= 1000 and seconds % 500 == 0 and seconds % 3600:
        return _describe_milliseconds(seconds)
    return ""


def describe_short_seconds(seconds: float) -> str:
    """Check a duration that is usually a few seconds at most."""
    return _describe_milliseconds(seconds) if seconds >= 100 and seconds % 60 else ""


def _describe_milliseconds(seconds: float) -> str:
    return (
        f"{seconds:g} is in seconds, which makes about {seconds / 60:.0f} minutes; if you mean milliseconds, "
        f"write {seconds / 1000:g}"
    )


def describe_factor(factor: float) -> str:
    if factor >= 100:
        return f"{factor:g} means {factor:g} times as much; if you mean a percentage, write {factor / 100:g}"
    return ""


def describe_bytes(size: int) -> str:
    if 0 < size < 1000:
        return f"{size} is in bytes; if you mean megabytes, write {size * 10**6:_}"
    return ""
