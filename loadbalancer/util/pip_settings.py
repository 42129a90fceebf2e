"""Reads where `pip install` would look for packages. The machine need not have pip."""

import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import unquote, urlsplit

from loadbalancer.util.lazy_imports import configparser

_TRUE_VALUES = ("1", "y", "yes", "t", "true", "on")


@dataclass(frozen=True, slots=True, repr=False)
class PipSources:
    """The values of pip's options of the same names. Each location is a URL, which may have a password."""

    index_url: str
    extra_index_urls: list[str]
    find_links: list[str]
    no_index: bool
    constraints: list[str]


def read_pip_sources(environ: Mapping[str, str], directory: Path) -> PipSources:
    """Return the sources of a pip that runs in `directory`. Raise `ValueError` if a file is malformed."""
    parser = configparser.RawConfigParser()
    for file in _list_config_files(environ):
        try:
            parser.read(file, encoding="utf-8")
        except (configparser.Error, UnicodeError):
            # The parser's own message quotes the line, which may have a password.
            raise ValueError(f"pip's configuration file {file} is malformed; correct or remove it") from None

    # A command's section overrides the global one, and a variable overrides both.
    pairs = [pair for name in ("global", "install") if name in parser for pair in parser.items(name)]
    pairs += [
        (name.removeprefix("PIP_"), value) for name, value in environ.items() if name.startswith("PIP_")
    ]
    settings = {name.lower().replace("_", "-").removeprefix("--"): value for name, value in pairs if value}

    index_url = settings.get("index-url", "").strip()
    return PipSources(
        index_url=_to_url(index_url, directory) if index_url else "",
        extra_index_urls=_list_urls(settings.get("extra-index-url", ""), directory),
        find_links=_list_urls(settings.get("find-links", ""), directory),
        no_index=settings.get("no-index", "").lower() in _TRUE_VALUES,
        constraints=_list_urls(settings.get("constraint", ""), directory),
    )


def _list_config_files(environ: Mapping[str, str]) -> Iterator[Path]:
    """Yield the files that pip reads on Linux. Each overrides those before it."""
    named = environ.get("PIP_CONFIG_FILE", "")
    if named == os.devnull:
        return

    for directory in (environ.get("XDG_CONFIG_DIRS") or "/etc/xdg").split(":"):
        yield Path(directory, "pip/pip.conf")
    yield Path("/etc/pip.conf")

    # A named file takes the place of the user's own.
    if os.path.exists(named):
        yield Path(named)
        return

    home = environ.get("HOME") or os.path.expanduser("~")
    yield Path(home, ".pip/pip.conf")
    yield Path(environ.get("XDG_CONFIG_HOME") or f"{home}/.config", "pip/pip.conf")


def _list_urls(value: str, directory: Path) -> list[str]:
    """Return the URLs of a list. Skip a local path that does not exist, because uv would fail on it."""
    urls = [_to_url(location, directory) for location in value.split()]
    return [url for url in urls if not url.startswith("file:") or os.path.exists(unquote(urlsplit(url).path))]


def _to_url(location: str, directory: Path) -> str:
    if "://" in location:
        return location
    return (directory / os.path.expanduser(location)).as_uri()
