"""A server gets the `request-header` values that were configured with it, and no others."""

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.harness import (
    LoadBalancer,
)
from tests.support.upstream_headers import Site, expect, run, run_site


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with run_site(tmp_path) as running:
        yield running


@contextmanager
def send_requests(lb: LoadBalancer, *paths: str) -> Iterator[None]:
    """Keep requesting the paths for the duration of the block."""

    def send() -> None:
        while not is_over:
            for path in paths:
                lb.call("GET", path)

    is_over = False
    with ThreadPoolExecutor(1) as pool:
        sender = pool.submit(send)
        try:
            yield
        finally:
            is_over = True
        sender.result()


def restart(lb: LoadBalancer) -> None:
    assert lb.stop() == 0
    lb.start()


def list_versions(lb: LoadBalancer) -> list[int]:
    return [entry["version"] for entry in lb.call("GET", "/lb/versions").json["message"]["versions"]]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("protocol", "options"), [("http1", ("--workers", "2")), ("h2c", ())], ids=["workers", "h2c"]
)
def test_keys_stay_with_their_servers(site: Site, protocol: str, options: tuple[str, ...]) -> None:
    site.protocol = protocol
    site.configure("a", "secret-a")
    with site.make_load_balancer(*options) as lb:
        expect(lb, "a secret-a")
        with send_requests(lb, "/app/only/a", "/app/only/b"):
            assert site.apply(lb, "down", "secret-down") == 1
            expect(lb, "a secret-a")
            assert site.apply(lb, "b", "secret-b") == 0
            expect(lb, "b secret-b")
            assert run(lb, "rollback").returncode == 0
            expect(lb, "a secret-a")

        # Skew protection does not cross a switch of the request settings.
        metrics = lb.call("GET", "/lb/metrics").body.decode()
        assert not any('"skew"' in line and float(line.split()[-1]) for line in metrics.splitlines())
        restart(lb)
        expect(lb, "a secret-a")

        # The edit is to the key of `b`, so it must not be merged into the running version of `a`.
        assert site.apply(lb, "b", "secret-b2") == 0
        expect(lb, "b secret-b2")
        for path in ("versions", "deploy", "status", "services", "replicas"):
            assert b"secret-" not in lb.call("GET", f"/lb/{path}").body
    assert site.received == {"a secret-a", "b secret-b", "b secret-b2"}
    assert "secret-" not in json.dumps(lb.read_log())


def test_a_changed_key_is_a_version(site: Site) -> None:
    site.configure("a", None)
    with site.make_load_balancer() as lb:
        expect(lb, "a none")
        assert site.apply(lb, "a", "first") == 0
        assert site.apply(lb, "a", "second") == 0
        expect(lb, "a second", {"Authorization": "client"})
        assert list_versions(lb) == [3, 2, 1]
        assert run(lb, "rollback").returncode == 0
        expect(lb, "a first", {"Authorization": "client"})
        assert run(lb, "rollback", "1").returncode == 0
        expect(lb, "a client", {"Authorization": "client"})


def test_own_replicas_and_an_upstream_keep_their_headers(site: Site) -> None:
    site.configure("own", "old")
    with site.make_load_balancer() as lb:
        expect(lb, "own old")
        assert site.apply(lb, "own", "inner") == 0
        expect(lb, "own inner")
        assert list_versions(lb) == [2, 1]
        site.record.write_text("")

        with send_requests(lb, "/app/only/a", "/app/only/own"):
            assert site.apply(lb, "a", "outer") == 0
            expect(lb, "a outer")
            assert run(lb, "rollback").returncode == 0
            expect(lb, "own inner")
        restart(lb)
        expect(lb, "own inner")
        with send_requests(lb, "/app/only/a", "/app/only/own"):
            assert run(lb, "rollback", "3").returncode == 0
            expect(lb, "a outer")
            assert site.apply(lb, "own", None) == 0
            expect(lb, "own none")
            assert run(lb, "rollback").returncode == 0
            expect(lb, "a outer")
    assert site.received == {"own inner", "own none", "a outer"}
