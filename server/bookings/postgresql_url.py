"""Turns the URL of a PostgreSQL database, as its provider prints it, into the arguments of a connection.

Providers write their URLs for libpq, with parameters such as `sslmode`. SQLAlchemy passes each parameter to
asyncpg as a keyword argument, but asyncpg understands most of libpq's only in a connection string.
"""

import ssl
from typing import Any
from urllib.parse import urlencode

from sqlalchemy import URL

_KEYWORD_PARAMETERS = frozenset(
    {
        *("host", "port", "user", "password", "database", "passfile", "service", "servicefile", "dsn"),
        *("ssl", "direct_tls", "krbsrvname", "gsslib", "target_session_attrs"),
        *("timeout", "command_timeout", "prepared_statement_cache_size"),
    }
)
"""The parameters that stay in SQLAlchemy's URL."""

_LIBPQ_PARAMETERS = frozenset(
    {
        *("sslmode", "sslrootcert", "sslcert", "sslkey", "sslpassword", "sslcrl", "sslnegotiation"),
        *("ssl_min_protocol_version", "ssl_max_protocol_version", "dbname", "options"),
    }
)
"""The parameters that asyncpg gets in a connection string."""

_IGNORED_PARAMETERS = frozenset({"application_name", "connect_timeout", "channel_binding", "supa"})
"""A node sets the first two itself. asyncpg has no channel binding, and `supa` is a label of Supabase."""

_MODE_BY_SSL_FLAG = {"true": "require", "false": "disable"}


def check_parameters(url: URL) -> None:
    """Raise `ValueError` if the URL has a parameter with which no connection could be made."""
    if unknown := url.query.keys() - _KEYWORD_PARAMETERS - _LIBPQ_PARAMETERS - _IGNORED_PARAMETERS:
        raise ValueError(f"the parameter {min(unknown)} is not supported; remove it from the URL")


def split_url(url: URL) -> tuple[URL, dict[str, str]]:
    """Return the URL for an engine of SQLAlchemy, and the `connect_args` for its other parameters."""
    libpq = {name: values[-1] for name, values in url.normalized_query.items() if name in _LIBPQ_PARAMETERS}

    # For libpq, this value means a full check against the system's authorities. asyncpg needs their file.
    if libpq.get("sslrootcert") == "system":
        paths = ssl.get_default_verify_paths()
        libpq["sslrootcert"] = paths.cafile or paths.openssl_cafile
        libpq.setdefault("sslmode", "verify-full")

    engine_url = url.difference_update_query(_LIBPQ_PARAMETERS | _IGNORED_PARAMETERS)

    # asyncpg takes only the name of a mode in `ssl`. As in libpq, `true` stands for `require`.
    if mode := _MODE_BY_SSL_FLAG.get(url.normalized_query.get("ssl", ("",))[-1]):
        engine_url = engine_url.difference_update_query(["ssl"])
        libpq.setdefault("sslmode", mode)

    return engine_url, {"dsn": f"postgresql://?{urlencode(libpq)}"} if libpq else {}


def build_driver_arguments(url: URL) -> dict[str, Any]:
    """Return the arguments with which `asyncpg.connect` reaches the database as an engine does."""
    engine_url, connect_args = split_url(url)
    arguments = dict(engine_url.get_dialect()().create_connect_args(engine_url)[1])
    arguments.pop("prepared_statement_cache_size", None)  # This cache is SQLAlchemy's own.
    return arguments | connect_args
