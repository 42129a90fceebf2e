"""`metrics-token` admits a scrape of the metrics, and nothing else."""

import re
import signal
import tempfile

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from tests.support.admin.credentials import BEARER, METRICS_BEARER, METRICS_TOKEN, TOKEN, sign_in
from tests.support.harness import GUEST, LoadBalancer, eventually, free_port, loadbalancer, request
from tests.support.http2_client import Http2TestClient
from tests.support.variants import VARIANTS

WRONG_BEARER = {"Authorization": f"Bearer {METRICS_TOKEN[:-1]}"}


@pytest.fixture(scope="module")
def lb():
    with LoadBalancer("--admin-token", TOKEN, "--metrics-token", METRICS_TOKEN, replicas=0) as running:
        yield running


def test_the_metrics_accept_either_token_or_a_session(lb):
    for credentials in (METRICS_BEARER, BEARER, sign_in(lb)):
        assert b"lb_replicas_wanted" in lb.call("GET", "/lb/metrics", None, credentials).body

    assert lb.call("GET", "/lb/metrics").error_code == ErrorCode.TOKEN_REQUIRED
    assert lb.call("GET", "/lb/metrics", None, WRONG_BEARER).error_code == ErrorCode.INVALID_TOKEN
    assert lb.call("HEAD", "/lb/metrics", None, METRICS_BEARER).status == 401


def test_every_other_operation_refuses_the_metrics_token(lb):
    document = lb.call("GET", "/lb/openapi.json", None, BEARER).json
    protected = [
        (method.upper(), re.sub(r"\{[^}]+\}", "default", path))
        for path, operations in document["paths"].items()
        for method, operation in operations.items()
        if operation.get("security", document["security"])
    ]
    assert ("POST", "/lb/jobs") in protected

    for method, path in [*protected, ("GET", "/lb/openapi.json"), ("GET", "/lb/metrics/../status")]:
        for spelling in (path, path.replace("/lb/", "/lb/services/default/")):
            response = lb.call(method, spelling, None, METRICS_BEARER)
            assert (response.status, response.error_code) == (401, ErrorCode.INVALID_TOKEN), spelling


def test_the_dashboard_refuses_the_metrics_token(lb):
    response = lb.call("POST", "/lb/session", {"token": METRICS_TOKEN}, METRICS_BEARER)

    assert (response.status, response.error_code) == (401, ErrorCode.INVALID_TOKEN)
    assert "Set-Cookie" not in response.headers
    assert METRICS_TOKEN not in str(lb.read_log())


@pytest.mark.parametrize(("variant", "paths"), [*((name, "none") for name in VARIANTS), ("fast", "all")])
def test_the_clients_port_serves_only_the_metrics_of_a_separate_admin_api(variant, paths):
    admin_port = free_port()
    options = ("--admin-listen", f"127.0.0.1:{admin_port}", "--admin-paths", paths, *VARIANTS[variant])

    with LoadBalancer(*options, replicas=1, env={"LB_METRICS_TOKEN": METRICS_TOKEN}) as lb:
        assert b"lb_replicas_wanted" in lb.call("GET", "/lb/metrics?x=1", None, METRICS_BEARER).body
        assert lb.call("GET", "/lb/metrics").error_code == ErrorCode.TOKEN_REQUIRED
        assert lb.call("GET", "/lb/metrics", None, WRONG_BEARER).error_code == ErrorCode.INVALID_TOKEN
        lb.wait_for(LogCode.ADMIN_TOKEN_REJECTED, path="/lb/metrics", client="127.0.0.1")

        with Http2TestClient(lb.port) as client:
            head = {":method": "GET", ":scheme": "http", ":authority": "localhost", ":path": "/lb/metrics"}
            stream = client.send_request([*head.items(), ("authorization", f"Bearer {METRICS_TOKEN}")])
            assert client.read_response(stream)[0] == 200

        # As without the option, the replica gets each of these, unless its path is reserved.
        upgrade = {"Connection": "Upgrade", "Upgrade": "websocket"}
        for method, path, headers in [
            ("GET", "/lb/status", {}),
            ("GET", "/lb/metrics/../status", {}),
            ("GET", "/lb/services/default/metrics", {}),
            ("POST", "/lb/metrics", {}),
            ("GET", "/lb/metrics", upgrade),
        ]:
            response = lb.call(method, path, None, METRICS_BEARER | headers)
            assert response.status >= 400
            assert response.error_code == (None if paths == "none" else ErrorCode.ADMIN_API_ON_OTHER_PORT)

        assert request(admin_port, "GET", "/lb/status").status == 200
        assert request(admin_port, "GET", "/lb/metrics", None, GUEST).status == 401


def test_a_wrong_token_does_not_open_the_metrics_of_an_admin_api_without_a_token():
    with tempfile.TemporaryDirectory() as folder:
        options = ("--admin-listen", f"unix:{folder}/admin", "--metrics-token", METRICS_TOKEN)
        with LoadBalancer(*options, replicas=0) as lb:
            assert lb.call("GET", "/lb/metrics", None, WRONG_BEARER).error_code == ErrorCode.INVALID_TOKEN


@pytest.mark.parametrize("variant", ["fast", "workers"])
def test_without_the_option_the_clients_port_has_no_metrics(variant):
    with LoadBalancer("--admin-listen", f"127.0.0.1:{free_port()}", *VARIANTS[variant], replicas=0) as lb:
        assert lb.call("GET", "/lb/metrics").error_code == ErrorCode.ADMIN_API_ON_OTHER_PORT


def test_the_metrics_stay_protected_throughout_a_hot_restart():
    options = ("--admin-listen", f"127.0.0.1:{free_port()}", "--metrics-token", METRICS_TOKEN)

    with LoadBalancer(*options, replicas=1) as lb:
        lb.wait_for(LogCode.READY)
        lb.process.send_signal(signal.SIGUSR2)

        def has_restarted():
            assert lb.call("GET", "/lb/metrics").status == 401
            assert lb.call("GET", "/lb/metrics", None, METRICS_BEARER).status == 200
            return sum(record.get("code") == LogCode.READY for record in lb.records) == 2

        eventually(has_restarted, "the new process is ready")


@pytest.mark.parametrize(
    ("token", "code"),
    [
        (METRICS_TOKEN[:-1], ErrorCode.INVALID_OPTION),
        (f"{METRICS_TOKEN} x", ErrorCode.INVALID_OPTION),
        (TOKEN, ErrorCode.CONFLICTING_OPTIONS),
    ],
)
def test_an_unsafe_token_is_refused_without_being_quoted(token, code):
    result = loadbalancer("serve", "--admin-token", TOKEN, "--metrics-token", token)

    assert (result.returncode, result.error_code) == (2, code)
    assert "--metrics-token" in result.stderr
    assert token not in result.stderr


def test_a_unit_file_leaves_the_token_out():
    result = loadbalancer("unit", "--metrics-token", METRICS_TOKEN)

    assert result.returncode == 0
    assert METRICS_TOKEN not in result.stdout
    assert "LB_METRICS_TOKEN" in result.stdout + result.stderr
