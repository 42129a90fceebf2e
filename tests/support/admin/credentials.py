"""The admin token of the tests, and a session that is opened with it."""

from tests.support.harness import LoadBalancer

TOKEN = "0123456789abcdef"
BEARER = {"Authorization": f"Bearer {TOKEN}"}


def sign_in(lb: LoadBalancer) -> dict[str, str]:
    return {"Cookie": lb.call("POST", "/lb/session", {"token": TOKEN}).headers["Set-Cookie"].split(";")[0]}
