"""Parses and generates `NAME:HASH` entries in the format of `htpasswd -B`. Errors never quote a hash."""

import re

from loadbalancer.api.commands import Command, Message
from loadbalancer.config.values.text_file import read_text
from loadbalancer.util.lazy_imports import bcrypt

BCRYPT_COST = 10
"""The bcrypt cost factor for new password hashes. It is OWASP's recommended minimum, at which verification
takes about 60 ms.
"""

MAX_BCRYPT_COST = 14
"""The highest bcrypt cost factor that is accepted. At this cost a password check takes about a second, and
any unauthenticated client can trigger one.
"""

MAX_PASSWORD_BYTES = 72
"""Maximum length of a password. bcrypt ignores any further bytes."""

LOCKED_ENTRY = f"(nobody):$2y$04${'.' * 53}"
"""An htpasswd entry that no password matches. It replaces an empty user list, which would turn authentication
off.

The digest is all zeros, so finding a password for it would mean inverting bcrypt.
"""

_USER_NAME = re.compile(r"[^\0-\x20\x7f:#](?:[^\0-\x1f\x7f:]*[^\0-\x20\x7f:])?")
"""Matches a valid user name: one that can be sent as a header value, has no colon, and does not start with
the comment character #.
"""

_BCRYPT_HASH = re.compile(r"\$2[aby]\$(0[4-9]|[1-3][0-9])\$[./A-Za-z0-9]{21}[.Oeu][./A-Za-z0-9]{31}")

_GENERATE_HINT = Message(
    "generate an entry with `", Command("password", ["NAME"]), "` or `htpasswd -nB NAME`"
)


def check_htpasswd_line(line: str) -> str:
    """Return the line if it is a valid `NAME:HASH` entry, or raise `ValueError`."""
    name, colon, hashed = line.partition(":")
    if not colon or not _USER_NAME.fullmatch(name):
        raise ValueError(f"must be NAME:HASH; {_GENERATE_HINT}")
    if "$$" in hashed:
        raise ValueError("has $$ in its hash; write a single $, because $$ is only for Compose files")

    match = _BCRYPT_HASH.fullmatch(hashed)
    if match is None and "$" not in hashed and not hashed.startswith("{"):
        raise ValueError(
            f"has no hash, or its $ signs were expanded as variables (quote it with '); {_GENERATE_HINT}"
        )
    if match is None:
        raise ValueError(
            "does not have a complete bcrypt hash, the only supported kind (in a Compose file, write each $ "
            f"as $$); {_GENERATE_HINT}"
        )

    if int(match[1]) > MAX_BCRYPT_COST:
        raise ValueError(f"has a hash with cost {match[1]}, but the maximum is {MAX_BCRYPT_COST}")

    return line


def read_htpasswd(path: str) -> list[str]:
    """Return the `NAME:HASH` entries of an htpasswd file. As in nginx, blank lines, # comments and
    `NAME:HASH:COMMENT` are allowed.

    Raises:
        ValueError: The file cannot be read, has an invalid line, or lists no users.
    """
    lines, errors = parse_htpasswd(read_text(path), path)
    if errors:
        raise ValueError(errors[0])
    return lines


def parse_htpasswd(text: str, path: str) -> tuple[list[str], list[str]]:
    """Parse the contents of an htpasswd file. Return the valid `NAME:HASH` entries, and error messages for
    invalid lines or a file without users.
    """
    lines, errors = [], []
    for number, raw_line in enumerate(text.split("\n"), start=1):
        line = raw_line.strip()
        if line and not line.startswith("#"):
            try:
                lines.append(check_htpasswd_line(":".join(line.split(":")[:2]).rstrip()))
            except ValueError as error:
                errors.append(f"line {number} of {path} {error}")
    if not lines and not errors:
        errors.append(f"{path} has no users; {_GENERATE_HINT}")
    return lines, errors


def is_htpasswd(start: bytes) -> bool:
    """Return whether the first line of a file that is no comment is a valid `NAME:HASH` entry."""
    if b":$2" not in start:
        return False
    lines = map(str.strip, start.decode("utf-8-sig", "replace").split("\n"))
    first = next((line for line in lines if line and not line.startswith("#")), "")
    return bool(parse_htpasswd(first, "")[0])


def check_user_name(name: str) -> None:
    """Raise `ValueError` if the name is not valid in an htpasswd entry."""
    if not _USER_NAME.fullmatch(name):
        raise ValueError("a user name must not contain a colon, start with #, or start or end with a space")


def make_htpasswd_line(name: str, password: bytes) -> str:
    """Hash a password, and return the user's htpasswd entry.

    Raises:
        ValueError: The password is empty or too long.
    """
    if not 0 < len(password) <= MAX_PASSWORD_BYTES:
        raise ValueError(f"a password must be 1 to {MAX_PASSWORD_BYTES} bytes long, not {len(password)}")
    # The prefixes 2a, 2b and 2y denote the same algorithm, but Apache accepts only 2y.
    return f"{name}:$2y${bcrypt.hashpw(password, bcrypt.gensalt(BCRYPT_COST)).decode()[4:]}"


def verify_password(password: bytes, hashed: bytes) -> bool:
    """Return whether a password matches a bcrypt hash. The check is slow by design, but releases the GIL
    while it runs.
    """
    return bcrypt.checkpw(password[:MAX_PASSWORD_BYTES], hashed)
