"""Extracts codes and values from responses and messages, so that tests do not depend on their wording."""

import re

from loadbalancer.api.error_codes import ERROR_CODE_HEADER, ErrorCode


def parse_error(response: bytes) -> tuple[int, ErrorCode | None]:
    """Return the status and the error code of a raw HTTP/1.1 response."""
    head = response.partition(b"\r\n\r\n")[0].decode("latin-1")
    match = re.search(rf"\r\n{ERROR_CODE_HEADER}: (\w+)", head, re.IGNORECASE)
    return int(head.split(" ")[1]), ErrorCode(match[1]) if match else None


def find_numbers(text: str) -> list[int]:
    """Return the integers in a message, sorted, because a rewording may change their order."""
    return sorted(int(digits) for digits in re.findall(r"\d+", text))
