"""Failures of the load balancer as a page for browsers. Programs get JSON.

The page needs nothing else, because the service that could send a picture or a style sheet may be down.
"""

from collections.abc import Iterable
from html import escape
from http import HTTPStatus

from loadbalancer.answers import Answer
from loadbalancer.proxy.head import Header

_PAGE = """<!DOCTYPE html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<title>{status}</title>
<link rel="icon" href="data:,">
<style>
html {{ background: Canvas; color: CanvasText; font: 1.05rem/1.5 system-ui, sans-serif; }}
main {{ max-width: 36rem; margin: 18vh auto 0; padding: 0 1rem; overflow-wrap: anywhere; }}
h1 {{ font-size: 1.6rem; line-height: 1.25; }}
p + p {{ margin-top: 2rem; padding-top: 1rem; border-top: 1px solid #8886; font-size: .9rem; }}
</style>
</head>
<body>
<main>
<h1>{heading}</h1>
<p>{advice}</p>
<p>{status}: {sentence}</p>
</main>
</body>
</html>
"""

_HEADERS = (
    ("Content-Type", "text/html; charset=utf-8"),
    ("Content-Security-Policy", "default-src 'none'; style-src 'unsafe-inline'; img-src data:"),
)
_VARY = ("Vary", "Accept")


def as_accepted(failure: Answer, headers: Iterable[Header]) -> Answer:
    """Return a failure in the form that the client prefers.

    Args:
        failure: An answer that `answers.failure` has made.
        headers: The headers of the request, names in lower case.
    """
    if not prefers_html(b",".join(value for name, value in headers if name == b"accept")):
        return Answer(failure.status, failure.body, (*failure.headers, _VARY), failure.sentence)
    heading, advice = _for_visitors(failure.status)
    status = f"{failure.status} {HTTPStatus(failure.status).phrase}"
    page = _PAGE.format(status=status, heading=heading, advice=advice, sentence=escape(failure.sentence))
    kept = [header for header in failure.headers if header[0] != "Content-Type"]
    body = page.encode(errors="backslashreplace")
    return Answer(failure.status, body, (*_HEADERS, *kept, _VARY), failure.sentence)


def prefers_html(accept: bytes) -> bool:
    """Whether a value of `Accept` names HTML, and gives JSON less weight (RFC 9110, section 12.5.1)."""
    weights: dict[bytes, float] = {}
    for choice in accept.lower().replace(b" ", b"").split(b","):
        try:
            weights[choice.partition(b";")[0]] = float(choice.partition(b";q=")[2] or 1)
        except ValueError:
            continue
    json = next(
        (weights[kind] for kind in (b"application/json", b"application/*", b"*/*") if kind in weights), 0
    )
    return weights.get(b"text/html", 0) > json


def _for_visitors(status: int) -> tuple[str, str]:
    """Tell what a status means to a visitor of the site, and what the visitor can do."""
    if status == HTTPStatus.NOT_FOUND:
        return "There is nothing at this address", "Please check its spelling."
    if status == HTTPStatus.SERVICE_UNAVAILABLE:
        return "This site is not available right now", "Please try again in a moment."
    if status >= HTTPStatus.INTERNAL_SERVER_ERROR:
        return "This site did not answer", "Please try again. If you have sent a form, it may have arrived."
    return "This request was refused", "The reason stands below."
