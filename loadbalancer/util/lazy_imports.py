"""Libraries that are imported when they are first used, because most servers never need them.

aiohttp takes 8 MiB, and cryptography as much again. Only libraries may be imported this late: an upgrade
replaces the program's own modules under a running server, which therefore imports those during its start.

A module that takes a name from here needs `from __future__ import annotations`, and must not use the name at
its top level.
"""

import asyncio
import os
import sys
from importlib import import_module
from typing import TYPE_CHECKING

__all__ = [
    "aiohttp",
    "bcrypt",
    "configparser",
    "crypto_exceptions",
    "ec",
    "hashes",
    "oid",
    "pathspec",
    "serialization",
    "x509",
]

_FROZENLIST_VARIABLE = "FROZENLIST_NO_EXTENSIONS"


class _LazyModule:
    def __init__(self, name: str) -> None:
        self._name = name

    def __getattr__(self, attribute: str) -> object:
        # Tools that inspect a module's variables look for such attributes, and must not cause the import.
        if attribute.startswith("_"):
            raise AttributeError(attribute)
        return getattr(import_module(self._name), attribute)


if TYPE_CHECKING:
    import configparser

    import aiohttp
    import bcrypt
    import pathspec
    from cryptography import exceptions as crypto_exceptions
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.x509 import oid
else:
    aiohttp = _LazyModule("aiohttp")
    bcrypt = _LazyModule("bcrypt")
    configparser = _LazyModule("configparser")
    pathspec = _LazyModule("pathspec")
    crypto_exceptions = _LazyModule("cryptography.exceptions")
    x509 = _LazyModule("cryptography.x509")
    oid = _LazyModule("cryptography.x509.oid")
    hashes = _LazyModule("cryptography.hazmat.primitives.hashes")
    serialization = _LazyModule("cryptography.hazmat.primitives.serialization")
    ec = _LazyModule("cryptography.hazmat.primitives.asymmetric.ec")


async def load_aiohttp() -> None:
    """Import aiohttp in a thread, so that requests are served meanwhile. Call this before a use that may be
    the first in a running server.
    """
    # A module is listed from the start of its import, but has its last names only at the end.
    if not hasattr(sys.modules.get("aiohttp"), "__all__"):
        await asyncio.to_thread(import_module, "aiohttp")


def import_frozenlist() -> None:
    """Import frozenlist without its extension, which loads 1 MiB of the C++ library. aiohttp's client uses
    these lists only for tracing. Call this before any thread starts, because it changes the environment.
    """
    if _FROZENLIST_VARIABLE in os.environ:
        return

    os.environ[_FROZENLIST_VARIABLE] = "1"
    try:
        import_module("frozenlist")
    finally:
        del os.environ[_FROZENLIST_VARIABLE]  # The replicas would inherit it.


def import_structlog() -> None:
    """Import structlog without rich and Pygments. They take 3 MiB, for a renderer that we do not use."""
    if "rich" in sys.modules:
        return

    sys.modules["rich"] = None  # type: ignore[assignment]  # This makes its import fail.
    try:
        import_module("structlog")
    finally:
        del sys.modules["rich"]
