"""The admin paths as an operator meets them: health, caches, warnings, the log, and large files."""

from pathlib import Path

import pytest

from tests.harness import LoadBalancer, loadbalancer, replica

TOKEN = "0123456789abcdef"
BEARER = {"Authorization": f"Bearer {TOKEN}"}


def service(name: str, replicas: int = 1) -> str:
    return f'[service.{name}]\ncommand = "{replica("plain")}"\npath = "/{name}"\nreplicas = {replicas}\n'


def test_the_load_balancer_is_healthy_while_any_service_is(tmp_path: Path) -> None:
    (tmp_path / "lb.toml").write_text(service("api") + service("blog", 0))
    with LoadBalancer("--config", str(tmp_path / "lb.toml"), replicas=0) as lb:
        lb.wait_for("replica up", service="api")
        whole = lb.call("GET", "/lb/health")
        assert (whole.status, whole.json["message"]) == (200, "serving; 2 of 3 services cannot be served")
        each = [lb.call("GET", f"/lb/services/{name}/health").status for name in ("default", "api", "blog")]
        assert each == [503, 200, 503]
        assert lb.call("DELETE", "/lb/services/api/rm", {"n": 1}).status == 200
        assert lb.call("GET", "/lb/health").status == 503


def test_no_cache_keeps_an_answer_of_the_admin_paths() -> None:
    with LoadBalancer("--admin-token", TOKEN, replicas=0) as lb:
        for path in ("/rep", "/add", "/lb/health", "/lb/metrics", "/lb/logs", "/lb/openapi.json", "/lb/no"):
            for sent in ({}, BEARER):
                headers = lb.call("GET", path, None, sent).headers
                assert headers.get_all("Cache-Control") == ["no-store"], path
                assert headers.get_all("X-Content-Type-Options") == ["nosniff"], path
        assert lb.call("GET", "/lb/").headers["Cache-Control"] == "no-cache"


def test_the_log_warns_of_a_short_token() -> None:
    with LoadBalancer(replicas=0, env={"LB_ADMIN_TOKEN": "7"}) as lb:
        assert "--admin-token" in lb.wait_for("admin paths are not safe", level="warning")["reason"]


@pytest.mark.parametrize(
    ("line", "told"),
    [
        ('path = "/api/*"', "/api covers all paths below it"),
        ('path = ["/a", "/*"]', ": / covers all paths below it"),
        ('path = "/api/.*"', "/api covers all paths below it"),
        ('hosts = ["a.example"]', "perhaps host is meant"),
        ('paths = ["/a"]', "perhaps path is meant"),
        ('host = "münchen.example.com"', ": xn--mnchen-3ya.example.com"),
        ('host = "*.Straße.example"', ": *.xn--strae-oqa.example"),
    ],
)
def test_an_address_in_the_form_of_other_proxies_is_refused_with_ours(
    tmp_path: Path, line: str, told: str
) -> None:
    (tmp_path / "lb.toml").write_text(f"[service.api]\n{line}\n")
    done = loadbalancer("serve", "--config", str(tmp_path / "lb.toml"))
    assert done.returncode == 2
    assert told in done.stderr
