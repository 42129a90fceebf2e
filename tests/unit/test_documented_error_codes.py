"""Troubleshooting has one row for each error code that a visitor can get."""

import re

from analysis import CHECKOUT
from loadbalancer import errors
from loadbalancer.api.error_codes import ErrorCode

NEVER_SENT = {
    # The proxy always replaces these defaults with a more specific code.
    ErrorCode.BAD_REQUEST,
    ErrorCode.NOT_IMPLEMENTED,
    # This error is raised while a certificate is loaded.
    ErrorCode.INVALID_CERTIFICATE,
    # This error only causes a retry. Without one, the client gets the replica's own response.
    ErrorCode.UPSTREAM_UNAVAILABLE,
}

ERROR_CLASSES = {
    name: value
    for name, value in vars(errors).items()
    if isinstance(value, type) and issubclass(value, errors.LoadBalancerError)
}


def read_rows():
    """Return the code and the statuses of each row that also has a cause and a remedy."""
    page = (CHECKOUT / "docs/guides/troubleshooting.md").read_text()
    return re.findall(r"^\| `(\w+)` \| ([\d, ]+) \| [^|]+ \| [^|]+ \|$", page, re.MULTILINE)


def test_each_code_of_the_proxy_has_one_row():
    source = "\n".join(path.read_text() for path in (CHECKOUT / "loadbalancer/proxy").rglob("*.py"))

    # HTTP/2 and HTTP/3 have enumerations of the same name.
    members = set(re.findall(r"\bErrorCode\.(\w+)", source))
    codes = {code for code in ErrorCode if code.name in members}
    codes |= {error.code for name, error in ERROR_CLASSES.items() if name in source}

    assert sorted(code for code, _ in read_rows()) == sorted(codes - NEVER_SENT)


def test_rows_have_the_status_of_their_error_class():
    statuses = dict(read_rows())
    for error in ERROR_CLASSES.values():
        # `HeadTooLargeError` gets its status as an argument.
        if error.code in statuses and error is not errors.HeadTooLargeError:
            assert str(error.status) in statuses[error.code], error.code
