"""The admin API reads the body of a rejected request, so the connection stays usable."""

import http.client

import pytest

from tests.support.harness import WAIT_TIMEOUT, LoadBalancer

REJECTED_REQUESTS = [
    ("POST", "/lb/pause", {"Sec-Fetch-Site": "cross-site"}, 403),
    ("PUT", "/lb/deploy", {}, 405),
    ("QUERY", "/lb/deploy", {}, 405),
    ("POST", "/lb/nothing", {}, 404),
    ("POST", "/lb/deploy", {"Authorization": "Bearer guess"}, 401),
]


@pytest.mark.parametrize("options", [(), ("--lane", "asgi")], ids=["fast", "asgi"])
def test_connection_is_reusable_after_rejection(options: tuple[str, ...]) -> None:
    with LoadBalancer(*options, replicas=0, env={"LB_ADMIN_TOKEN": "sesame"}) as lb:
        connection = http.client.HTTPConnection("127.0.0.1", lb.port, timeout=WAIT_TIMEOUT)

        def ask(method: str, path: str, headers: dict[str, str]) -> int:
            token = {"Authorization": "Bearer sesame", "Content-Type": "application/json"}
            connection.request(method, path, b'{"x": "' + b"y" * 3000 + b'"}', token | headers)
            answer = connection.getresponse()
            answer.read()
            return answer.status

        for _ in range(30):
            for method, path, headers, status in REJECTED_REQUESTS[:4]:
                assert ask(method, path, headers) == status
                assert ask("POST", "/lb/resume", {}) == 200
        assert ask(*REJECTED_REQUESTS[4][:3]) == REJECTED_REQUESTS[4][3]
        assert ask("POST", "/lb/resume", {}) == 200
        connection.request("POST", "/lb/deploy", b"x" * 100_000, {"Authorization": "Bearer sesame"})
        answer = connection.getresponse()
        assert answer.status == 413
        connection.close()
        assert lb.call("POST", "/lb/resume", headers={"Authorization": "Bearer sesame"}).status == 200
