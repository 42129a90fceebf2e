"""Which ports and anonymous volumes of a web service the load balancer's container takes over."""

from typing import Any

import pytest

from loadbalancer.api.defaults import RELAYED_PORTS_VARIABLE
from loadbalancer.cli.compose.reading import definitions, tables
from loadbalancer.cli.compose.reading.model import ProjectRefusedError, Service
from loadbalancer.cli.compose.reading.plan import ImageDefaults, Plan, build_plan


def publish(*targets: int) -> list[dict[str, Any]]:
    return [{"target": target, "published": str(target + 10_000)} for target in targets]


def make_plan(
    web: Service, client: Service | None = None, image: tuple[str, ...] = (), **settings: Any
) -> Plan:
    services = {"web": {"image": "shop", **web}, "client": {"image": "client", **(client or {})}}
    model = {"name": "shop", "services": services, "x-loadbalancer": settings}
    return build_plan(model, {"web": ()}, {}, {"web": ImageDefaults(image)})


def build_own(plan: Plan, volumes: dict[str, str] | None = None) -> Service:
    model = definitions.build_own_model(plan, plan.webs[0], "lb", "/socket")
    return dict(definitions.attach_volumes(model, "web", volumes or {})["services"]["web"])


@pytest.mark.parametrize(
    ("web", "image", "others"),
    [
        ({"ports": publish(22, 3000)}, (), (22,)),
        ({"ports": publish(22)}, ("22/tcp", "3000/tcp", "53/udp"), (22,)),
        ({"ports": publish(3000), "expose": ["9000-9002"]}, (), (9000, 9001, 9002)),
    ],
)
def test_declared_ports_are_relayed(web: Service, image: tuple[str, ...], others: tuple[int, ...]) -> None:
    (plan,) = make_plan(web, image=image).webs
    assert (plan.port, plan.other_ports) == (3000, others)


@pytest.mark.parametrize(
    ("client", "others"),
    [
        ({"environment": {"BROKER": "http://web:5679/a", "SITE": "http://web:3000", "UNSET": None}}, (5679,)),
        ({"environment": {"BROKER_HOST": "web", "BROKER_PORT": "5679", "ROLE": "web"}}, (5679,)),
        ({"command": ["--broker=main:5679"], "links": ["web:main"]}, (5679,)),
        ({"command": ["other-web:1", "postgres://web:1234@db", "web:1.2", "web:70000"]}, ()),
    ],
)
def test_ports_that_another_service_names_are_relayed(client: Service, others: tuple[int, ...]) -> None:
    assert make_plan({"ports": publish(3000)}, client).webs[0].other_ports == others


def test_a_huge_range_is_refused() -> None:
    with pytest.raises(ProjectRefusedError):
        make_plan({"ports": publish(3000), "expose": ["10000-20000"]})


def test_https_keeps_port_80_for_the_project_and_publishes_the_other_ports() -> None:
    own = build_own(make_plan({"ports": publish(80, 443, 22)}, tls_local=True))
    assert own["environment"][RELAYED_PORTS_VARIABLE] == "80 22"
    assert own["ports"] == ["443:443", f"80:{own['environment']['LB_HTTP_PORT']}", *publish(22)]


def test_a_service_with_a_host_still_responds_to_its_own_name() -> None:
    plan = make_plan({"ports": publish(3000)}, host="shop.example.com")
    assert tables.read_table(plan, plan.webs[0], "/").options["host"] == ["shop.example.com", "web"]


def test_anonymous_volumes_hide_nothing_and_their_names_replace_no_container() -> None:
    volumes = [{"type": "volume", "target": target} for target in ("/data", "/opt", "/var/run")]
    plan = make_plan({"ports": publish(3000), "volumes": volumes})
    own = build_own(plan, {"/data": "abc", "/opt": "def"})
    assert [(mount["source"], mount["target"]) for mount in own["volumes"][2:]] == [("abc", "/data")]
    assert own["labels"] == build_own(plan)["labels"]
