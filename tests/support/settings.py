"""Loads settings as `serve` does."""

from pathlib import Path
from typing import Any

from loadbalancer.config.loader.sources import load_settings as load
from loadbalancer.config.settings import Settings


def load_settings(
    options: dict[str, Any] | None = None,
    toml: str = "",
    environ: dict[str, str] | None = None,
    *,
    folder: Path,
) -> Settings:
    config = folder / "lb.toml"
    config.write_text(toml)
    return load(options or {}, config, environ or {})
