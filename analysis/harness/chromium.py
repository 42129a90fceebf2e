"""Command-line options for Chromium and for the load balancer in browser tests and benchmarks."""

import shutil

BROWSER_NAMES = ("chromium-headless-shell", "chromium", "chromium-browser", "google-chrome")

TOLERANT_HEARTBEATS = ("--heartbeat-timeout", "20")
"""Load balancer options that keep a slow but healthy replica from being replaced.

A replica that exits is still detected immediately.
"""
CHROMIUM_ARGUMENTS = (
    *("--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-dev-shm-usage"),
    *("--disable-background-networking", "--disable-component-update", "--disable-sync"),
)


def find_chromium() -> str | None:
    """Return the path of the system's Chromium, or None if there is none."""
    return next(filter(None, map(shutil.which, BROWSER_NAMES)), None)
