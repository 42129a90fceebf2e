"""Middleware changes under load, restarts, maintenance mode and error pages."""

import json
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from tests.support.harness import HttpResponse, eventually, loadbalancer
from tests.support.middleware_rig import (
    ANN_CREDENTIALS,
    ANN_ENTRY,
    BROWSER_HEADERS,
    MultiServiceLoadBalancer,
    get_header_values,
    get_received_header,
    make_basic_auth_header,
    make_user_entry,
)
from tests.support.variants import VARIANTS

every_variant = pytest.mark.parametrize("variant", VARIANTS)


def wait_until_queued(lb: MultiServiceLoadBalancer, count: int) -> None:
    line = b'lb_requests_waiting{service="shop"} %d.0' % count
    eventually(lambda: line in lb.call("GET", "/lb/metrics").body, "the requests wait")


@every_variant
def test_middleware_changes_lose_no_request(tmp_path: Path, variant: str) -> None:
    steps = [
        {
            "basic_auth": [ANN_ENTRY, make_user_entry("bob", "old")],
            "compress": True,
            "redirect_host": ["www.shop.example"],
        },
        {
            "basic_auth": [ANN_ENTRY, make_user_entry("bob", "new")],
            "rate_limit": "100000/s",
            "allow": ["127.0.0.0/8"],
        },
        {},
    ]
    with (
        MultiServiceLoadBalancer(tmp_path, {"shop": {}}, *VARIANTS[variant]) as lb,
        ThreadPoolExecutor(3) as pool,
    ):
        before, over = lb.state(), False

        def load() -> set[int]:
            return {lb.get("shop", "/", ANN_CREDENTIALS).status for _ in range(50_000) if not over}

        def outcomes() -> list[int]:
            by_password = [
                lb.get("shop", "/", make_basic_auth_header("bob", one)).status for one in ("old", "new")
            ]
            return [*by_password, lb.get("www.shop").status]

        loads = [pool.submit(load) for _ in range(3)]
        try:
            for options, expected in zip(
                steps, ([200, 401, 308], [401, 200, 404], [200, 200, 404]), strict=True
            ):
                lb.apply({"shop": options})  # type: ignore[dict-item]
                assert all(outcomes() == expected for _ in range(4))
        finally:
            over = True
        assert [one.result() for one in loads] == [{200}] * 3
        assert [one["id"] for one in lb.state().values()] == [one["id"] for one in before.values()]


def test_rate_limit_state_survives_reconfiguration(tmp_path: Path) -> None:
    with MultiServiceLoadBalancer(tmp_path, {"shop": {"rate_limit": "1/h"}}) as lb:
        assert lb.get("shop").status == 200
        lb.apply({"shop": {"rate_limit": "1/h", "response_timeout": 50}})
        assert lb.get("shop").status == 429


@pytest.mark.sampled
@every_variant
def test_queued_request_passes_new_middleware(tmp_path: Path, variant: str) -> None:
    with (
        MultiServiceLoadBalancer(tmp_path, {"shop": {}}, *VARIANTS[variant]) as lb,
        ThreadPoolExecutor(2) as pool,
    ):
        lb.run_cli("pause", "--seconds", "300")
        stranger = pool.submit(lb.get, "shop")
        ann = pool.submit(lb.get, "shop", "/", {**ANN_CREDENTIALS, "Remote-User": "root"})
        wait_until_queued(lb, 2)
        lb.apply({"shop": {"basic_auth": [ANN_ENTRY]}})
        lb.run_cli("resume")
        assert (stranger.result().status, get_received_header(ann.result(), "Remote-User")) == (401, ["ann"])
        eventually(
            lambda: not any(one["in_flight"] for one in lb.state().values()), "nothing stays in flight"
        )


def test_new_middleware_sees_original_request(tmp_path: Path) -> None:
    shop = {"forward_auth": "service://auth/verify", "forward_auth_header": ["Authorization", "X-Seen"]}
    services = {"shop": {**shop, "request_header": "X-Key: inner"}, "auth": {}}
    with MultiServiceLoadBalancer(tmp_path, services) as lb, ThreadPoolExecutor(1) as pool:
        lb.run_cli("pause", "--seconds", "300", "--service", "shop")
        waiting = pool.submit(lb.get, "shop", "/", {"Cookie": "session=bob", "Authorization": "Bearer own"})
        wait_until_queued(lb, 1)
        lb.apply({"shop": {**shop, "request_header": "X-Key: other"}, "auth": {}})
        lb.run_cli("resume", "--service", "shop")
        reply = waiting.result()
    auth_request = json.loads(get_received_header(reply, "X-Seen")[0])
    assert (get_header_values(auth_request, "Authorization"), get_header_values(auth_request, "X-Key")) == (
        ["Bearer own"],
        [],
    )
    assert (get_received_header(reply, "Authorization"), get_received_header(reply, "X-Key")) == (
        ["Bearer issued"],
        ["other"],
    )


def test_new_middleware_applies_during_forward_auth(tmp_path: Path) -> None:
    services = {"shop": {"forward_auth": "service://auth/parts/plain"}, "auth": {}}
    with MultiServiceLoadBalancer(tmp_path, services) as lb, ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(lb.get, "shop")
        line = b'lb_requests_in_flight{service="auth"} 1.0'
        eventually(lambda: line in lb.call("GET", "/lb/metrics").body, "the question counts as a request")
        lb.apply({"shop": {**services["shop"], "allow": "192.0.2.1"}, "auth": {}})
        lb.get("auth", "/go")
        assert waiting.result().status == 403


def test_forward_auth_wakes_sleeping_service(tmp_path: Path) -> None:
    sleepy = {"target_concurrency": 5, "min_replicas": 0, "replicas": 0}
    with MultiServiceLoadBalancer(
        tmp_path, {"shop": {"forward_auth": "service://auth/verify"}, "auth": sleepy}
    ) as lb:
        assert lb.get("shop").status == 302


@pytest.mark.sampled
@pytest.mark.parametrize("variant", ["fast", "workers"])
def test_restart_keeps_password_and_maintenance(tmp_path: Path, variant: str) -> None:
    services = {"shop": {}, "blog": {}}  # type: dict[str, dict[str, object]]
    with (
        MultiServiceLoadBalancer(tmp_path, services, *VARIANTS[variant]) as lb,
        ThreadPoolExecutor(2) as pool,
    ):
        lb.apply({**services, "shop": {"basic_auth": [ANN_ENTRY]}})
        lb.run_cli("pause", "--maintenance", "--service", "blog")

        def first_answer(site: str) -> HttpResponse:
            eventually(lb.is_accepting, "the port is open")
            return lb.get(site)

        for end in (lb.kill, lb.stop):
            end()
            eventually(lambda: not lb.is_accepting(), "the port is closed")
            early = [pool.submit(first_answer, site) for site in services]
            lb.start()
            assert [one.result().status for one in early] == [401, 503]
            assert early[1].result().error_code is ErrorCode.MAINTENANCE
        lb.run_cli("resume", "--service", "blog")
        lb.stop()
        lb.start()
        assert lb.get("blog").status == 200


@every_variant
def test_maintenance_rejects_until_resume(tmp_path: Path, variant: str) -> None:
    (tmp_path / "maintenance.html").write_text("<h1>Gleich zurück</h1>")
    shop = {"error_pages": str(tmp_path), "basic_auth": [ANN_ENTRY], "answer_header": ["X-A: 1"]}
    with (
        MultiServiceLoadBalancer(tmp_path, {"shop": shop, "blog": {}}, *VARIANTS[variant]) as lb,
        ThreadPoolExecutor(1) as pool,
    ):
        lb.run_cli("pause", "--seconds", "300")
        waiting = pool.submit(lb.get, "shop", "/", ANN_CREDENTIALS)
        wait_until_queued(lb, 1)
        lb.run_cli("pause", "--maintenance")
        assert (waiting.result().status, waiting.result().error_code) == (503, ErrorCode.MAINTENANCE)
        for _ in range(4):
            page = lb.get("shop", "/", {**ANN_CREDENTIALS, **BROWSER_HEADERS})
            assert (page.status, page.body.decode()) == (503, "<h1>Gleich zurück</h1>")
        values = [page.headers[name] for name in ("Content-Type", "Retry-After", "Cache-Control", "X-A")]
        assert values == ["text/html; charset=utf-8", "60", "no-store", "1"]
        assert (lb.get("shop").status, lb.get("blog").status) == (401, 200)

        assert lb.call("GET", "/lb/services/shop/health").json["message"] == "maintenance: requests get 503"
        assert lb.get_service_status("shop")["state"] == "maintenance"
        lb.wait_for_rejection("shop", "maintenance")
        assert lb.call("POST", "/lb/pause").status == 409
        lb.run_cli("restart")
        lb.apply({"shop": {**shop, "compress": True}, "blog": {}})
        assert lb.get("shop", "/", ANN_CREDENTIALS).status == 503

        lb.run_cli("resume")
        assert {lb.get("shop", "/", ANN_CREDENTIALS).status for _ in range(4)} == {200}
        assert lb.get_service_status("shop")["state"] == "serving"
        lb.assert_not_logged(LogCode.REQUEST_FAILED)


def test_maintenance_needs_no_duration_or_replica(tmp_path: Path) -> None:
    with MultiServiceLoadBalancer(tmp_path, {"shop": {"replicas": 0}}) as lb:
        refused = loadbalancer(
            "pause", "--maintenance", "--seconds=5", "--url", f"http://127.0.0.1:{lb.port}"
        )
        assert (refused.returncode, refused.error_code) == (1, ErrorCode.CONFLICTING_PARAMETERS)
        assert lb.call("POST", "/lb/pause", {"maintenance": "yes"}).status == 400
        lb.run_cli("pause", "--maintenance")
        page = lb.get("shop", "/", BROWSER_HEADERS)
        assert (page.status, page.error_code) == (503, ErrorCode.MAINTENANCE)
        assert re.search(rb"(?i)<h1>[^<]*maintenance", page.body)


def test_selects_and_reloads_error_pages(tmp_path: Path) -> None:
    pages = tmp_path / "pages"
    pages.mkdir()
    (pages / "5xx.html").write_text("any fault")
    (pages / "403.html").write_bytes('<meta charset="latin-1">é'.encode("latin-1"))
    (pages / "401.html").write_bytes(b"x" * 300_000)
    usual = {"replicas": 0, "error_pages": str(pages), "queue_timeout": 0}
    services = {
        "shop": usual,
        "office": {**usual, "allow": "192.0.2.1"},
        "blog": {**usual, "basic_auth": ANN_ENTRY},
    }
    with MultiServiceLoadBalancer(tmp_path, services) as lb:
        assert lb.get("shop", "/", BROWSER_HEADERS).body == b"any fault"
        assert lb.get("shop").json["status"] == "failure"
        (pages / "503.html").write_text("no replica")
        eventually(lambda: lb.get("shop", "/", BROWSER_HEADERS).body == b"no replica", "the new page is used")
        assert lb.get("office", "/", BROWSER_HEADERS).headers["Content-Type"] == "text/html"
        built_in = lb.get("blog", "/", BROWSER_HEADERS)
        assert (built_in.error_code, b"<h1>" in built_in.body) == (ErrorCode.BASIC_AUTH_REQUIRED, True)
        lb.wait_for(LogCode.ERROR_PAGE_UNUSABLE, file=str(pages / "401.html"))
