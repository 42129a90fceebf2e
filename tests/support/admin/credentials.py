"""The tokens of the tests, and a session that is opened with the admin token."""

from tests.support.harness import LoadBalancer

TOKEN = "0123456789abcdef"
BEARER = {"Authorization": f"Bearer {TOKEN}"}

METRICS_TOKEN = "fedcba9876543210"
METRICS_BEARER = {"Authorization": f"Bearer {METRICS_TOKEN}"}


def sign_in(lb: LoadBalancer) -> dict[str, str]:
    return {"Cookie": lb.call("POST", "/lb/session", {"token": TOKEN}).headers["Set-Cookie"].split(";")[0]}
