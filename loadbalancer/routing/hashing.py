"""Hash functions for the consistent hash rings. H gives the position of a key, and Φ gives the position of a
virtual server, which is one of a replica's points on the ring.

The `classic` rings use the polynomials of a well-known university assignment, so that its experiments can be
repeated. Polynomials need integers, so a key that is not an integer is hashed to one first. Unlike Python's
own `hash`, every function here gives the same result on every machine and in every process.
"""

import struct
from hashlib import sha256
from typing import Final

from xxhash import xxh3_64_intdigest

MAX_DIGITS: Final = 20
"""Maximum number of digits in a key that the `classic` rings use directly as an integer. Longer keys are
hashed first, which limits the cost of the arithmetic.
"""

PAIR_SEED: Final = 2
"""The seed of `hash_pair`, which differs from the seed of `hash_text`. Changing it would invalidate the
balance measurements in the `ring` module's docstring.
"""

_xxh3: Final = xxh3_64_intdigest  # mypyc would look up the original on each use.
_pack_pair: Final = struct.Struct("<II").pack


def hash_text(key: str) -> int:
    """Hash a key for the `default` ring: the 64-bit XXH3 hash, with seed 0, of its UTF-8 bytes."""
    try:
        data = key.encode()
    except UnicodeEncodeError:  # This is rare, and passing the error handler on every call is slower.
        data = key.encode("utf-8", "surrogatepass")
    return _xxh3(data)


def hash_pair(i: int, j: int) -> int:
    """Hash two integers, to shuffle the members of the `default` ring. The result is the 64-bit XXH3 hash,
    with seed 2, of i and j as 32-bit little-endian values.
    """
    return _xxh3(_pack_pair(i, j), PAIR_SEED)


def key_number(key: str) -> int:
    """Convert a key to the integer that the polynomials of the `classic` rings take as input.

    Args:
        key: Up to `MAX_DIGITS` ASCII digits are read as an integer. Any other key is hashed.
    """
    if len(key) <= MAX_DIGITS and key.isascii() and key.isdigit():
        return int(key)
    return hash_text(key)


def classic_key(key: str) -> int:
    """Hash the key r for the `classic` ring: H(r) = r² + 2r + 17."""
    r = key_number(key)
    return r * r + 2 * r + 17


def classic_point(i: int, j: int) -> int:
    """Hash virtual server j of member i for the `classic` ring: Φ(i, j) = i² + j² + 2j + 25."""
    return i * i + j * j + 2 * j + 25


def modified_key(key: str) -> int:
    """Hash the key r for the `classic-modified` ring: H(r) = 1427r² + 2503r + 2003."""
    r = key_number(key)
    return 1427 * r * r + 2503 * r + 2003


def modified_point(i: int, j: int) -> int:
    """Hash virtual server j of member i for the `classic-modified` ring: Φ(i, j) = 1249i² + 2287j² + 1663j +
    2287.
    """
    return 1249 * i * i + 2287 * j * j + 1663 * j + 2287


def sha256_key(key: str) -> int:
    """Hash a key for the `classic-sha256` ring: the SHA-256 of the `classic` key polynomial."""
    return _sha256(classic_key(key))


def sha256_point(i: int, j: int) -> int:
    """Hash a virtual server for the `classic-sha256` ring: the SHA-256 of the `classic` virtual server
    polynomial.
    """
    return _sha256(classic_point(i, j))


def _sha256(number: int) -> int:
    """Return the SHA-256 digest of a number as an integer. The number is encoded as big-endian bytes without
    leading zeros.
    """
    size = (number.bit_length() + 7) // 8
    return int.from_bytes(sha256(number.to_bytes(size, "big")).digest(), "big")
