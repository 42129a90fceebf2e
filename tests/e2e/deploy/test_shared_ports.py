"""The registration of Compose projects with a real load balancer. `tests/docker/test_shared_server.py` adds
Docker, SSH and HTTPS.
"""

from collections.abc import Iterator
from typing import Any

import pytest

from loadbalancer import __version__
from loadbalancer.cli.compose.reading import definitions
from loadbalancer.cli.compose.reading.plan import Plan, build_plan
from loadbalancer.cli.compose.steps import shared_ports
from loadbalancer.cli.compose.steps.shared_ports import PORT_LABEL, Server, SharedPorts, choose_port
from loadbalancer.cli.errors import CommandError
from loadbalancer.cli.output.consent import Consent
from loadbalancer.cli.server.plan import ServerFacts
from tests.support.harness import LoadBalancer, eventually, free_port, request

HOST = "blog.example.com"


@pytest.fixture(scope="module")
def lb() -> Iterator[LoadBalancer]:
    with LoadBalancer("--backend", "process", "--empty", replicas=None) as lb:
        yield lb


def use_server(monkeypatch: pytest.MonkeyPatch, port: int, labels: str = "", *, https: bool = False) -> None:
    server = Server(
        f"http://127.0.0.1:{port}", ServerFacts(release=__version__, options={"tls-local": https})
    )
    monkeypatch.setattr(shared_ports, "find_server", lambda: server)
    monkeypatch.setattr(shared_ports, "run_docker", lambda *arguments: labels)


def make_plan(project: str, *other_services: str, **settings: Any) -> Plan:
    services: dict[str, Any] = {name: {"image": name} for name in other_services}
    services["web"] = {"image": "blog", "ports": [{"target": 8000, "published": "80"}]}
    return build_plan(
        {"name": project, "services": services, "x-loadbalancer": settings}, {"web": ()}, {}, {}
    )


def register(project: str, **settings: Any) -> None:
    shared = SharedPorts(project, Consent(yes=False))
    shared.update(shared.adapt(make_plan(project, **settings)).webs[0])


def test_a_host_belongs_to_one_project_at_a_time(lb: LoadBalancer, monkeypatch: pytest.MonkeyPatch) -> None:
    def get_status() -> int:
        return request(lb.port, "GET", "/home", headers={"Host": HOST}).status

    assert get_status() == 404
    with LoadBalancer(replicas=1) as inner:
        use_server(monkeypatch, lb.port, f"blog-web:{inner.port}\nwiki-web:{inner.port}")
        register("blog", host=HOST)
        register("blog", host=HOST)
        with pytest.raises(CommandError, match="blog-web"):
            SharedPorts("wiki", Consent(yes=False)).adapt(make_plan("wiki", host=HOST))
        SharedPorts("wiki", Consent(yes=False)).remove(["wiki-web", "blog-web"])
        assert get_status() == 200

        register("blog")
        assert get_status() == 404
        register("wiki", host=HOST)
        assert get_status() == 200

    eventually(lambda: get_status() == 503, "the server has noticed that the project has stopped")
    plan = make_plan("blog", "nginx", host="other.example.com")
    plan.model["services"]["nginx"]["ports"] = [
        {"host_ip": "127.0.0.1", "published": inner.port, "target": 80}
    ]
    with pytest.raises(CommandError, match="wiki-web"):
        SharedPorts("blog", Consent(yes=False)).adapt(plan)
    SharedPorts("wiki", Consent(yes=False)).remove(["wiki-web"])
    assert request(lb.port, "GET", "/lb/services").json["message"]["owners"] == {}


def test_the_server_knows_whether_a_project_is_protected(monkeypatch: pytest.MonkeyPatch) -> None:
    allow = {"allow": "192.0.2.1"}
    with LoadBalancer("--empty", replicas=None) as lb, LoadBalancer(replicas=1) as inner:
        use_server(monkeypatch, lb.port, f"blog-web:{inner.port}\nhook-web:{inner.port}")

        for keys in (allow, {"route": {"/hook/admin/": allow}}):
            register("blog", host=HOST, **keys)
            with pytest.raises(CommandError, match="public = true"):
                register("hook", host=HOST, path="/hook")

        register("hook", host=HOST, path="/hook", **allow)
        register("hook", host=HOST, path="/hook", public=True)

        # Two web services of one project are refused before either is deployed.
        services = {name: {"image": name, "expose": ["8000"]} for name in ("site", "api")}
        tables = {"site": allow, "api": {"path": "/api"}}
        model = {"name": "wiki", "services": services, "x-loadbalancer": {"host": "wiki", "service": tables}}
        with pytest.raises(CommandError, match="wiki/api"):
            SharedPorts("wiki", Consent(yes=False)).adapt(
                build_plan(model, dict.fromkeys(services, ()), {}, {})
            )


def test_the_server_takes_over_https(lb: LoadBalancer, monkeypatch: pytest.MonkeyPatch) -> None:
    given = make_plan("blog", host=HOST, acme_email="me@example.org", trusted_proxies="192.0.2.1")
    use_server(monkeypatch, lb.port)
    with pytest.raises(CommandError, match="--acme-email"):
        SharedPorts("blog", Consent(yes=False)).adapt(given)

    taken = choose_port("blog-web", ())
    use_server(monkeypatch, lb.port, f"stopped-web:{taken}", https=True)
    plan = SharedPorts("blog", Consent(yes=False)).adapt(given)
    own = definitions.build_own_model(plan, plan.webs[0], "image", "/docker.sock")["services"]["web"]
    assert [(port["host_ip"], port["published"]) for port in own["ports"]] == [("127.0.0.1", str(taken + 1))]
    assert own["labels"][PORT_LABEL] == f"blog-web:{taken + 1}"
    assert "LB_ACME_EMAIL" not in own["environment"]
    assert {"172.16.0.0/12", "192.0.2.1"} <= {*own["environment"]["LB_TRUSTED_PROXIES"].split()}


@pytest.mark.parametrize(
    ("published", "upstream"),
    [
        ([("127.0.0.1", 8080, 80), ("127.0.0.1", 8443, 443), ("127.0.0.1", 9000, 9000)], 8080),
        ([("127.0.0.1", 8080, 8000)], 8080),
        ([("", 8080, 80), ("127.0.0.1", 9000, 9000)], None),
        ([("127.0.0.1", 8080, 8000), ("127.0.0.1", 9000, 9000)], None),
    ],
)
def test_the_upstream_of_a_project_with_a_proxy_is_that_proxy(
    lb: LoadBalancer, monkeypatch: pytest.MonkeyPatch, published: list[Any], upstream: int | None
) -> None:
    use_server(monkeypatch, lb.port)
    given = make_plan("blog", "nginx", host=HOST)
    given.model["services"]["nginx"]["ports"] = [
        {"host_ip": address, "published": str(port), "target": target} for address, port, target in published
    ]
    shared = SharedPorts("blog", Consent(yes=False))
    plan = shared.adapt(given)
    if upstream is None:
        assert plan == given
    else:
        assert f"proxy at 127.0.0.1:{upstream};" in next(shared.describe(plan))
        assert plan.model["services"]["web"]["ports"] == []


def test_a_stopped_server_blocks_only_projects_that_need_it(monkeypatch: pytest.MonkeyPatch) -> None:
    use_server(monkeypatch, free_port())
    shared = SharedPorts("blog", Consent(yes=False))
    for plan in (
        make_plan("blog"),
        make_plan("blog", "nginx", host=HOST),
        make_plan("blog", host=HOST, tls_local=True, port=8443),
    ):
        assert shared.adapt(plan) == plan
        shared.update(plan.webs[0])
    with pytest.raises(CommandError):
        shared.adapt(make_plan("blog", host=HOST))
    use_server(monkeypatch, free_port(), "blog-web:20000")
    with pytest.raises(CommandError):
        shared.remove(["blog-web"])
