"""An order goes on when the CA is busy or a response is lost. Its waits take no real time."""

import io
import json
from email.utils import formatdate
from urllib.parse import urlsplit

import pytest
import requests
from acme import client
from structlog.contextvars import merge_contextvars
from structlog.testing import capture_logs

from loadbalancer.platform.certificates.acme_client import AcmeClient
from loadbalancer.platform.certificates.manager import OBTAIN_TIMEOUT_SECONDS
from loadbalancer.platform.certificates.schedule import IssuanceError, IssuanceFailure
from loadbalancer.proxy.tls.storage import CertificateStorage

pytestmark = pytest.mark.slow

URL = "https://ca.test"
START = 1_800_000_000
STEPS = (
    "directory",
    "newNonce",
    "newAccount",
    "newOrder",
    "authz",
    "challenge",
    "finalize",
    "order",
    "chain",
)
PROBLEM = {"type": "urn:ietf:params:acme:error:rateLimited", "detail": "try later"}
IDENTIFIER = {"type": "dns", "value": "shop.test"}


class ScriptedCA:
    """An ACME server in place of the HTTP transport. It has one order."""

    def __init__(self, folder):
        self.storage = CertificateStorage(folder)
        self.now = START
        self.requests = []
        self.refusals = {}
        """For each step, the status and the `Retry-After` of its next responses."""
        self.loses_finalize = None
        """Whether the next `finalize` is lost `before` or `after` the CA has got it."""
        self.verdict = "valid"
        self.status = "pending"

    def sleep(self, seconds):
        self.now += seconds

    def issue(self):
        storage = self.storage
        arguments = (storage.ensure_account_key, storage.publish_challenge, lambda: self.now, False)
        acme = AcmeClient(f"{URL}/directory", "me@example.org", "", *arguments, sleep=self.sleep)
        return acme.issue("shop.test", 0)

    def fail(self):
        with pytest.raises(IssuanceError) as raised:
            self.issue()
        return raised.value

    def list_times(self, step):
        return [time - START for name, time in self.requests if name == step]

    def send(self, request, **_):
        step = urlsplit(request.url).path[1:]
        self.requests.append((step, self.now))
        response = requests.Response()
        response.request, response.url = request, request.url
        response.headers.update({"Replay-Nonce": "bm9uY2Uh", "Content-Type": "application/json"})

        if refusals := self.refusals.get(step):
            response.status_code, retry_after = refusals.pop(0)
            response.headers.update({"Retry-After": retry_after} if retry_after else {})
            body = PROBLEM
        else:
            response.status_code, body = 201, self.process(step)
            response.headers.update({"Location": f"{URL}/order", "Link": f'<{URL}/authz>;rel="up"'})

        response.raw = io.BytesIO(json.dumps(body).encode())
        return response

    def process(self, step):
        if step == "challenge":
            self.status = "ready"
        if step == "finalize":
            loss, self.loses_finalize = self.loses_finalize, None
            self.status = "ready" if loss == "before" else "valid"
            if loss:
                raise requests.ConnectionError

        state = "pending" if self.status == "pending" else self.verdict
        challenge = {"type": "tls-alpn-01", "url": f"{URL}/challenge", "status": state, "token": "A" * 43}
        challenge |= {"error": PROBLEM} if state == "invalid" else {}
        order = {"status": self.status, "identifiers": [IDENTIFIER], "authorizations": [f"{URL}/authz"]}
        order |= {"finalize": f"{URL}/finalize", "certificate": f"{URL}/chain"}
        return {
            "directory": {name: f"{URL}/{name}" for name in STEPS},
            "newNonce": {},
            "newAccount": {},
            "authz": {"status": state, "identifier": IDENTIFIER, "challenges": [challenge]},
            "challenge": challenge,
            "chain": "the chain",
        }.get(step, order)


@pytest.fixture
def ca(tmp_path, monkeypatch):
    ca = ScriptedCA(tmp_path)
    monkeypatch.setattr(requests.adapters.HTTPAdapter, "send", ca.send)
    monkeypatch.setattr(client.time, "sleep", lambda _: None)
    return ca


@pytest.mark.parametrize("step", STEPS)
def test_each_request_is_repeated_within_the_same_order(ca, step):
    ca.refusals[step] = [(503, ""), (429, "7"), (503, formatdate(START + 20, usegmt=True))]

    assert b"the chain" in ca.issue()
    assert ca.list_times(step)[:4] == [0, 1, 8, 20]
    assert len(ca.list_times("newOrder")) == (4 if step == "newOrder" else 1)


def test_log_names_the_host_that_waits(ca):
    ca.refusals["newOrder"] = [(503, "7")]

    with capture_logs(processors=[merge_contextvars]) as records:
        ca.issue()
    assert [(record["host"], record["again_in"]) for record in records] == [("shop.test", 7)]


@pytest.mark.parametrize("retry_after", ["", "0", formatdate(0, usegmt=True)])
def test_ca_that_stays_busy_gets_few_requests_and_is_named(ca, retry_after):
    ca.refusals["newOrder"] = [(503, retry_after)] * 1000

    error = ca.fail()
    assert (error.code, error.is_counted, error.retry_after) == (IssuanceFailure.BUSY, False, 0)

    times = ca.list_times("newOrder")
    assert 0.8 * OBTAIN_TIMEOUT_SECONDS < times[-1] < OBTAIN_TIMEOUT_SECONDS
    assert max(sum(start <= time <= start + 60 for time in times) for start in times) <= 10


@pytest.mark.parametrize(
    ("status", "retry_after", "wait"),
    [
        (429, "3600", 3600),
        (503, formatdate(START + 3600, usegmt=True), 3600),
        (429, "Fri Jan 15 09:00:00 2027", 3600),
        (429, "", 0),
        (429, "0", 0),
        (429, formatdate(START - 5, usegmt=True), 0),
        (403, "2", 0),
    ],
)
def test_other_refusals_end_the_order_at_once(ca, status, retry_after, wait):
    ca.refusals["newOrder"] = [(status, retry_after)]
    assert (ca.fail().retry_after, ca.now) == (wait, START)


def test_wait_that_has_passed_does_not_delay_the_next_challenge(ca):
    ca.refusals["newOrder"] = [(503, "2")]
    ca.verdict = "invalid"

    error = ca.fail()
    assert (error.code, error.retry_after, ca.now) == (IssuanceFailure.CHALLENGE_FAILED, 0, START + 2)


@pytest.mark.parametrize(("loss", "requests"), [("before", 2), ("after", 1)])
def test_order_is_polled_after_a_lost_finalize(ca, loss, requests):
    ca.loses_finalize = loss

    assert b"the chain" in ca.issue()
    assert (len(ca.list_times("newOrder")), len(ca.list_times("finalize"))) == (1, requests)


def test_finalize_is_lost_at_a_gateway_but_not_if_the_ca_refuses_it(ca):
    ca.refusals["finalize"] = [(403, ""), (504, "")]

    assert (ca.fail().code, len(ca.list_times("finalize"))) == (IssuanceFailure.REFUSED, 1)
    assert b"the chain" in ca.issue()
