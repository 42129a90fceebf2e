"""The plan for a Compose project, as a function of Compose's JSON and the stored choices."""

import json
import re
from pathlib import Path
from typing import Any

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.cli.client.containers import SERVICE_LABEL
from loadbalancer.cli.compose import description
from loadbalancer.cli.compose.description import ContainerChange
from loadbalancer.cli.compose.reading import definitions, tables
from loadbalancer.cli.compose.reading.choices import Choices, ComposeOptions
from loadbalancer.cli.compose.reading.model import Model, ProjectRefusedError, Service, repair_model
from loadbalancer.cli.compose.reading.plan import ImageDefaults, Plan, build_plan, get_fleet
from loadbalancer.cli.compose.reading.selection import select_webs, suggest_workers

DATA = {"type": "volume", "source": "data", "target": "/data"}
STARTED = {"condition": "service_started", "required": True}
HEALTHY = {"condition": "service_healthy", "required": True}
COMPLETED = {"condition": "service_completed_successfully", "required": True}


def publish(target: int, protocol: str = "tcp", **more: str) -> list[dict[str, Any]]:
    return [{"target": target, "published": str(target), "protocol": protocol, **more}]


def make_web(**keys: Any) -> Service:
    return {"image": "shop", "ports": publish(8000), **keys}


def make_model(settings: object = None, **services: Service) -> Model:
    return {
        "name": "shop",
        "networks": {"default": {"name": "shop_default"}},
        "services": {name: {"networks": {"default": None}, **keys} for name, keys in services.items()},
        "x-loadbalancer": settings,
    }


def plan_for(model: Model, *workers: str, image: ImageDefaults | None = None) -> Plan:
    return build_plan(model, {"web": workers}, {}, {"web": image} if image else {})


def define_own(model: Model, *workers: str) -> Any:
    plan = plan_for(model, *workers)
    return definitions.build_own_model(plan, plan.webs[0], "loadbalancer:1", "/run/docker.sock")["services"][
        "web"
    ]


def describe(plan: Plan, change: ContainerChange = ContainerChange.CREATE) -> str:
    return "\n".join(description.describe_plan(plan, {web.web.service: change for web in plan.webs}))


def refuse(model: Model, *workers: str, image: ImageDefaults | None = None) -> ProjectRefusedError:
    def plan_and_validate() -> None:
        plan = plan_for(model, *workers, image=image)
        tables.read_table(plan, plan.webs[0], "/nowhere")

    with pytest.raises(ProjectRefusedError) as raised:
        plan_and_validate()
    assert raised.value.exit_code == 2
    return raised.value


# Which services


def test_the_only_published_application_is_the_web_service() -> None:
    model = make_model(
        app=make_web(),
        store={"image": "docker.io/bitnami/postgresql:17", "ports": publish(5432)},
        edge={"image": "nginx:alpine", "ports": publish(80)},
        cache={"image": "redis/redis-stack@sha256:00", "ports": publish(6379)},
        helper={"image": "helper"},
    )
    assert select_webs(model, {}, (), ()) == {"app": ()}


@pytest.mark.parametrize("ports", [publish(80), []])
def test_several_candidates_are_listed_with_the_command(ports: list[Any]) -> None:
    model = make_model(
        vote={"image": "a", "ports": ports}, result={"image": "b", "ports": ports}, db={"image": "postgres"}
    )
    with pytest.raises(ProjectRefusedError, match=r"vote, result\b.*loadbalancer up vote") as raised:
        select_webs(model, {}, (), ())
    assert (raised.value.exit_code, raised.value.code) == (2, ErrorCode.MISSING_PARAMETER)


@pytest.mark.parametrize("main", ["web", "zine"])
def test_the_example_names_the_main_application(main: str) -> None:
    model = make_model(**{main: make_web(), "streaming": make_web(image="other"), "jobs": {"image": "shop"}})
    with pytest.raises(ProjectRefusedError, match=f"loadbalancer up {main} --worker jobs"):
        select_webs(model, {}, (), ())


def test_stored_services_need_not_be_named_again() -> None:
    model = make_model(web=make_web(), admin=make_web(), celery={"image": "shop"}, beat={"image": "shop"})
    stored = {"web": ("celery", "deleted")}
    assert select_webs(model, stored, (), ()) == {"web": ("celery",)}
    assert select_webs(model, stored, ("web",), ()) == {"web": ("celery",)}
    assert select_webs(model, stored, (), ("beat",)) == {"web": ("beat",)}
    assert select_webs(model, stored, (), ("",)) == {"web": ()}
    assert select_webs(model, stored, ("admin",), ()) == {"admin": ()}


def test_given_options_replace_stored_ones_and_an_empty_value_clears_them() -> None:
    stored = ComposeOptions(project_name="a", files=("a.yml",), env_files=("a.env",), profiles=("a",))
    loaded = Choices.model_validate_json(Choices(options=stored).model_dump_json()).options
    assert ComposeOptions().with_defaults(loaded) == stored
    merged = ComposeOptions(files=("b.yml",), profiles=("",)).with_defaults(loaded)
    assert merged.to_arguments() == ["--project-name=a", "--file=b.yml", "--env-file=a.env"]


@pytest.mark.parametrize(
    ("stored", "names", "workers", "code"),
    [
        ({}, ("wbe",), (), ErrorCode.UNKNOWN_SERVICE),
        ({}, ("web",), ("clery",), ErrorCode.UNKNOWN_SERVICE),
        ({"renamed": ()}, ("web",), (), ErrorCode.UNKNOWN_SERVICE),
        ({}, ("web",), ("web",), ErrorCode.CONFLICTING_OPTIONS),
        ({"admin": ("celery",)}, ("web",), ("celery",), ErrorCode.CONFLICTING_OPTIONS),
        ({}, ("web", "admin"), ("celery",), ErrorCode.USAGE_ERROR),
    ],
)
def test_impossible_choices_are_refused(
    stored: dict[str, tuple[str, ...]], names: tuple[str, ...], workers: tuple[str, ...], code: ErrorCode
) -> None:
    model = make_model(web=make_web(), admin=make_web(), celery={"image": "shop"})
    with pytest.raises(ProjectRefusedError) as raised:
        select_webs(model, stored, names, workers)
    assert raised.value.code is code


def test_a_service_with_the_same_code_is_suggested_as_a_worker() -> None:
    build = {"context": "/src"}
    model = make_model(
        web=make_web(build=build, depends_on={"migrate": COMPLETED}),
        celery={"image": "shop"},
        beat={"build": build},
        migrate={"image": "shop"},
        flower={"image": "shop", "ports": publish(5555)},
        setup={"image": "shop", "deploy": {"restart_policy": {"condition": "none"}}},
        db={"build": build},
        other={"image": "other"},
    )
    assert suggest_workers(model, "web", ()) == ["celery", "beat"]
    (warning,) = description.list_warnings(plan_for(model, "celery"), {"web", "celery"})
    assert "loadbalancer up web --worker celery --worker beat" in warning


def test_several_web_services_get_a_load_balancer_each_and_leave_each_other_alone() -> None:
    model = make_model(
        front=make_web(depends_on={"back": STARTED}),
        back={"image": "b", "expose": ["80"]},
        job={"image": "j"},
    )
    stored = {"front": (), "back": ("job",)}
    both = build_plan(model, select_webs(model, stored, (), ()), stored, {})
    assert [web.fleet for web in both.webs] == ["shop-back", "shop-front"]
    one = build_plan(model, {"front": ()}, stored, {})
    assert (one.before, one.after) == ((), ())


def test_names_are_made_valid_and_stay_distinct() -> None:
    long = "x" * 70
    model = make_model(**{"My_App.1": make_web(), "web": {}, f"{long}a": {}, f"{long}b": {}})
    plan = build_plan(model, {"My_App.1": ("web", f"{long}a", f"{long}b")}, {}, {})
    table = tables.read_table(plan, plan.webs[0], "/nowhere")
    assert (table.name, len(table.options["process"])) == ("my-app-1", 3)
    assert get_fleet(long, "a") != get_fleet(long, "b")


# The order of the steps


def test_dependencies_start_first_and_dependents_afterwards() -> None:
    model = make_model(
        web=make_web(depends_on={"migrate": COMPLETED, "cache": STARTED}),
        celery={"depends_on": {"web": HEALTHY, "cache": HEALTHY, "nginx": STARTED}},
        migrate={"depends_on": {"db": HEALTHY}},
        nginx={"depends_on": {"web": STARTED, "certs": COMPLETED}},
        **{name: {} for name in ("db", "cache", "certs")},
    )
    plan = plan_for(model, "celery")
    assert plan.needs == {"migrate": COMPLETED, "cache": HEALTHY, "certs": COMPLETED, "db": STARTED}
    assert (plan.before, plan.after) == (("cache", "certs", "db", "migrate"), ("nginx",))


def test_a_database_starts_first_without_depends_on_but_the_new_code_does_not() -> None:
    model = make_model(
        web=make_web(),
        db={"image": "postgres"},
        setup={"image": "shop", "restart": "no"},
        celery={"image": "shop"},
        nginx={},
        exporter={"depends_on": {"nginx": STARTED}},
    )
    plan = plan_for(model)
    assert (plan.before, plan.after) == (("db", "setup"), ("celery", "exporter", "nginx"))


def test_what_compose_prints_but_cannot_read_is_repaired() -> None:
    printed = {
        "ulimits": {"core": {}, "nofile": {"hard": 10}, "nproc": 5},
        "blkio_config": {"weight": 300, "device_read_bps": [{"Path": "/dev/sda", "Rate": "1024"}]},
    }
    assert repair_model({"services": {"db": printed}})["services"]["db"] == {
        "ulimits": {"core": {"soft": 0, "hard": 0}, "nofile": {"soft": 0, "hard": 10}, "nproc": 5},
        "blkio_config": {"weight": 300, "device_read_bps": [{"path": "/dev/sda", "rate": "1024"}]},
    }


def test_a_dependency_on_an_inactive_profile_is_dropped() -> None:
    model = make_model(web=make_web(depends_on={"db": STARTED, "debug": STARTED}), db={})
    assert plan_for(repair_model(model)).needs == {"db": STARTED}


# Update order and readiness


@pytest.mark.parametrize(
    ("keys", "settings", "order"),
    [
        ({}, None, "start-first"),
        ({"volumes": [{**DATA, "read_only": True}, {"type": "tmpfs", "target": "/t"}]}, None, "start-first"),
        ({"volumes": [DATA]}, None, "stop-first"),
        ({"volumes": [{"type": "bind", "source": "/srv", "target": "/data"}]}, None, "stop-first"),
        ({"volumes_from": ["container:store"]}, None, "stop-first"),
        ({"volumes": [DATA], "deploy": {"replicas": 2}}, None, "start-first"),
        ({"volumes": [DATA], "scale": 2}, None, "start-first"),
        ({"volumes": [DATA]}, {"replicas": "2"}, "start-first"),
        ({"volumes": [DATA], "deploy": {"update_config": {"order": "start-first"}}}, None, "start-first"),
        ({"deploy": {"replicas": 3, "update_config": {"order": "stop-first"}}}, None, "stop-first"),
        ({"volumes": [DATA]}, {"update-order": "start-first"}, "start-first"),
    ],
)
def test_the_update_order_of_the_web_service(keys: Service, settings: object, order: str) -> None:
    assert plan_for(make_model(settings, web=make_web(**keys))).webs[0].web.options["update_order"] == order


def test_the_plan_names_the_volume_that_decides_even_if_only_the_image_declares_it() -> None:
    assert "volume data" in describe(plan_for(make_model(web=make_web(volumes=[DATA]))))
    image = ImageDefaults(volumes=("/var/db/", "/run"))
    plan = plan_for(make_model(web=make_web(tmpfs=["/run:size=1m"])), image=image)
    assert plan.webs[0].web.anonymous_volumes == ("/var/db",)
    assert plan.webs[0].web.options["update_order"] == "stop-first"
    assert "/var/db" in describe(plan)


def test_a_single_worker_stops_first_within_its_grace_period() -> None:
    model = make_model(web=make_web(), beat={"stop_grace_period": "1h0m30s"}, celery={"scale": 2})
    assert [worker.options for worker in plan_for(model, "beat", "celery").webs[0].workers] == [
        {"replicas": 1, "stop_timeout": 3630, "update_order": "stop-first"},
        {"replicas": 2, "stop_timeout": 10, "update_order": "start-first"},
    ]
    assert int(define_own(model, "beat")["stop_grace_period"].removesuffix("s")) > 3630


def test_requests_wait_as_long_as_a_start_may_take_and_heartbeats_use_the_host() -> None:
    options = plan_for(make_model({"host": ["*.a.test", "a.test"]}, web=make_web())).webs[0].web.options
    assert [options[f"{name}_timeout"] for name in ("start", "wake", "queue")] == [300, 300, 300]
    assert options["heartbeat_host"] == "a.test"


# The port


@pytest.mark.parametrize(
    ("keys", "settings", "image", "port"),
    [
        ({"ports": [*publish(80), *publish(80, host_ip="::1")], "expose": ["80"]}, None, None, 80),
        ({"expose": ["81/tcp"]}, None, ImageDefaults(("82/tcp",)), 81),
        ({"labels": {"traefik.http.services.a.loadbalancer.server.port": "83"}}, None, None, 83),
        ({"expose": ["81", "9000"]}, {"replica-port": 81}, None, 81),
        ({}, None, ImageDefaults(("82/tcp",)), 82),
        ({}, None, None, None),
        ({"ports": publish(81), "expose": ["80"]}, {"heartbeat-port": 81}, ImageDefaults(()), 80),
        ({"ports": [*publish(80), *publish(81)]}, {"heartbeat-port": 81}, None, 80),
        ({"ports": publish(81)}, {"heartbeat-port": 81}, ImageDefaults(("80/tcp",)), 80),
        ({"ports": publish(81)}, {"heartbeat-port": 81}, None, None),
        ({"ports": publish(81)}, {"heartbeat-port": 81}, ImageDefaults(("22/tcp", "5432/tcp")), 81),
    ],
)
def test_the_port(keys: Service, settings: object, image: ImageDefaults | None, port: int | None) -> None:
    assert plan_for(make_model(settings, web=keys), image=image).webs[0].port == port


@pytest.mark.parametrize("ports", [(), ("81/tcp", "80/tcp"), ("53/udp",)])
def test_an_image_must_expose_one_port_if_the_service_names_none(ports: tuple[str, ...]) -> None:
    assert refuse(make_model(web={}), image=ImageDefaults(ports)).message.startswith("services.web.expose:")


# Refusals


@pytest.mark.parametrize(
    ("name", "keys", "key"),
    [
        ("web", {"ports": [*publish(80), *publish(81)]}, "ports"),
        ("web", {"ports": [*publish(443), *publish(443, "udp")]}, "ports"),
        ("web", {"ports": publish(53, "udp")}, "ports"),
        ("web", {"expose": ["9000/udp"]}, "expose"),
        ("web", {"network_mode": "host"}, "network_mode"),
        ("celery", {"network_mode": "service:db"}, "network_mode"),
        ("web", {"networks": {"default": {"ipv4_address": "10.0.0.2"}}}, "networks.default.ipv4_address"),
        ("celery", {"mac_address": "02:00:00:00:00:01"}, "mac_address"),
        ("web", {"post_start": [{"command": ["true"]}]}, "post_start"),
        ("web", {"secrets": [{"source": "from_file"}, {"source": "from_variable"}]}, "secrets"),
        ("celery", {"configs": [{"source": "inline"}]}, "configs"),
        ("web", {"models": {"llm": None}}, "models"),
        ("celery", {"depends_on": {"db": STARTED, "cloud": STARTED}}, "depends_on.cloud"),
        ("db", {"volumes_from": ["web:ro"]}, "volumes_from"),
        ("db", {"network_mode": "service:web"}, "network_mode"),
        ("db", {"pid": "service:celery"}, "pid"),
    ],
)
def test_a_key_that_cannot_work_is_named(name: str, keys: Service, key: str) -> None:
    model = make_model(web=make_web(), celery={}, db={}, cloud={"provider": {"type": "cloud"}})
    model["secrets"] = {"from_file": {"file": "/a"}, "from_variable": {"environment": "A"}}
    model["configs"] = {"inline": {"content": "a"}}
    model["services"][name] |= keys
    assert refuse(model, "celery").message.startswith(f"services.{name}.{key}:")


def test_no_service_may_have_the_name_of_a_replica() -> None:
    model = make_model(web=make_web(), db={"networks": {"default": {"aliases": ["web-2"]}}})
    assert refuse(model).code is ErrorCode.HOSTNAME_IN_USE


# Settings


def test_settings_have_the_keys_of_lb_toml(tmp_path: Path) -> None:
    (tmp_path / "503.html").write_text("back soon")
    settings = {
        "replicas": 2,
        "max-body": 1000,
        "webhook": "https://hooks.test/a$$b",
        "service": {
            "web": {
                "replicas": 3,
                "error-pages": ".",
                "response-header": ["X-Price: 5$$"],
                "cron": {"clean": {"schedule": "0 3 * * *", "command": "clean"}},
                "process": {"celery_worker": {"replicas": 4}},
            }
        },
    }
    model = make_model(settings, web=make_web(), celery_worker={})
    plan = plan_for(model, "celery_worker")
    table = tables.read_table(plan, plan.webs[0], str(tmp_path))
    assert (table.options["replicas"], table.options["process"]["celery-worker"]["replicas"]) == (3, 4)
    assert table.options["answer_header"] == ["X-Price: 5$"]
    assert table.extras["error_pages"] == {"503.html": "back soon"}
    environment = define_own(model)["environment"]
    assert (environment["LB_MAX_BODY"], environment["LB_WEBHOOK"]) == ("1000", "https://hooks.test/a$$b")


@pytest.mark.parametrize(
    ("settings", "word"),
    [
        ([], "mapping"),
        ({"service": {"wbe": {}}}, "wbe"),
        ({"replcas": 2}, "replcas"),
        ({"replicas": "many"}, "replicas"),
        ({"replica-port": "http"}, "replica-port"),
        ({"stop-timeout": "inf"}, "stop-timeout"),
        ({"host": 1}, "host"),
        ({"image": "other"}, "image"),
        ({"memory": "1g"}, "memory"),
        ({"admin-listen": "0.0.0.0:1"}, "admin-listen"),
        ({"admin-guests": True}, "admin-guests"),
        ({"port": 80}, "port"),
        ({"max-body": "large"}, "MAX_BODY"),
        ({"basic-auth-file": "missing"}, "missing"),
        ({"process": {"celery": 1}}, "celery"),
    ],
)
def test_invalid_settings_are_refused_without_a_load_balancer(settings: object, word: str) -> None:
    assert word in refuse(make_model(settings, web=make_web())).message


def test_https_publishes_its_own_ports_unless_another_service_has_them() -> None:
    settings = {"host": "shop.test", "acme-email": "me@shop.test"}
    own = define_own(make_model(settings, web=make_web()))
    assert own["ports"] == ["443:443", "80:80"]
    assert (own["environment"]["LB_PORT"], own["environment"]["LB_HTTP_PORT"]) == ("443", "80")
    taken = make_model(settings, web=make_web(), nginx={"ports": publish(80)})
    assert refuse(taken).message.startswith("services.nginx.ports:")


def test_https_listens_on_the_published_ports_if_their_keys_are_empty():
    own = define_own(make_model({"tls-local": True, "port": None, "http-port": None}, web=make_web()))
    assert own["ports"] == ["443:443", "80:80"]
    assert (own["environment"]["LB_PORT"], own["environment"]["LB_HTTP_PORT"]) == ("443", "80")


# The load balancer's container and the templates


def test_the_address_moves_to_the_load_balancer_and_the_rest_to_the_template() -> None:
    address = {"ports": publish(8000), "container_name": "shop", "labels": {"traefik.enable": "true"}}
    rest = {
        "environment": {"KEY": "a$$b"},
        "hostname": "node1",
        "a_future_key": 1,
        "healthcheck": {"test": ["CMD", "true"]},
    }
    networks = {"default": {"aliases": ["app"]}}
    web = {"build": {"context": "/src"}, "depends_on": {"db": STARTED}, "links": ["db", "db:sql"]}
    model = make_model(web={**web, **address, **rest, "networks": networks}, db={})
    own = define_own(model)
    assert (own["ports"], own["container_name"], own["networks"]) == (publish(8000), "shop", networks)
    assert own["labels"].items() > {("traefik.enable", "true"), (SERVICE_LABEL, "web")}
    assert "depends_on" not in own
    assert "KEY" not in own["environment"]
    plan = plan_for(model)
    template = definitions.build_template_model(plan, plan.webs[0])["services"]["web-loadbalancer-template"]
    assert {key: template[key] for key in rest} == rest
    assert (template["image"], template["links"]) == ("shop-web", ["db:sql"])
    assert template.keys().isdisjoint({*address, "build", "depends_on"})


@pytest.mark.parametrize(("options", "grace"), [({}, None), ({"stop-timeout": 10}, "10s")])
def test_template_shows_whether_the_default_stop_timeout_was_chosen(options: Any, grace: str | None) -> None:
    plan = plan_for(make_model({"process": {"celery": options}}, web=make_web(), celery={}), "celery")
    template = definitions.build_template_model(plan, plan.webs[0])["services"][
        "celery-loadbalancer-template"
    ]
    assert template.get("stop_grace_period") == grace


def test_only_its_own_settings_change_the_load_balancer() -> None:
    before = define_own(make_model(web=make_web()))
    edited = make_web(image="shop:2", environment={"A": "1"}, stop_grace_period="1m")
    assert define_own(make_model({"replicas": 2}, web=edited, celery={}), "celery") == before
    for model in (make_model({"max-body": 1}, web=make_web()), make_model(web=make_web(ports=publish(81)))):
        assert (
            define_own(model)["labels"][definitions.DIGEST_LABEL]
            != before["labels"][definitions.DIGEST_LABEL]
        )


@pytest.mark.parametrize(
    ("services", "is_trusted"),
    [
        ({"web": make_web()}, False),
        ({"web": make_web(), "edge": {"image": "caddy:2"}}, True),
        ({"web": make_web(), "nginx": {"build": {"context": "/nginx"}}}, True),
        ({"web": make_web(ports=publish(8000, host_ip="127.0.0.1"))}, True),
    ],
)
def test_forwarding_headers_are_trusted_only_behind_a_proxy(
    services: dict[str, Service], is_trusted: bool
) -> None:
    assert ("LB_TRUSTED_PROXIES" in define_own(make_model(**services))["environment"]) is is_trusted


@pytest.mark.parametrize("settings", [{"allow": "203.0.113.7"}, {"route": {"/a": {"allow": "203.0.113.7"}}}])
def test_allow_behind_a_proxy_needs_trusted_proxies(settings):
    local = make_web(ports=publish(8000, host_ip="127.0.0.1"))
    with pytest.raises(ProjectRefusedError, match="allow needs trusted-proxies") as refusal:
        define_own(make_model(settings, web=local))

    advised = [json.loads(value) for value in re.findall(r"`trusted-proxies: (.*?)`", str(refusal.value))]
    assert advised == [[*definitions.PRIVATE_NETWORKS], []]
    for networks in advised:
        own = define_own(make_model({**settings, "trusted-proxies": networks}, web=local))
        assert own["environment"]["LB_TRUSTED_PROXIES"].split() == networks

    assert "LB_TRUSTED_PROXIES" not in define_own(make_model(settings, web=make_web()))["environment"]


# What the plan says


@pytest.mark.wording
def test_the_first_up_of_a_running_project_announces_its_consequences() -> None:
    plan = plan_for(make_model(web=make_web(), nginx={"depends_on": {"web": STARTED}}))
    assert (plan.proxies, plan.after) == (("nginx",), ("nginx",))
    text = describe(plan, ContainerChange.TAKE_OVER)
    for part in (
        "interrupts requests once",
        "nginx stays",
        "restarted",
        "Docker socket",
        "#what-changes",
    ):
        assert part in text
    assert "outside volumes" in text
    assert "interrupts" in describe(plan, ContainerChange.RECREATE)
    assert "interrupts" not in describe(plan, ContainerChange.KEEP)


@pytest.mark.wording
def test_the_plan_names_only_the_differences_that_concern_the_project() -> None:
    web = make_web(container_name="shop", hostname="node1", volumes=[DATA])
    affected = describe(plan_for(make_model(web=web, nginx={})))
    simple = describe(plan_for(make_model(web=make_web())))
    for part in ("in shop", "--volumes-from", "/data", "node1", "also list nginx"):
        assert part in affected
        assert part not in simple


@pytest.mark.parametrize(("source", "count"), [("/shop", 1), ("/shop/src", 1), ("/shop/uploads", 0)])
def test_mounted_source_code_gets_a_warning(source: str, count: int) -> None:
    web = make_web(build={"context": "/shop"}, volumes=[{"type": "bind", "source": source, "target": "/app"}])
    warnings = [*description.list_warnings(plan_for(make_model(web=web)), {"web"})]
    assert [source in warning for warning in warnings] == [True] * count


@pytest.mark.parametrize(("deploy", "count"), [({}, 1), ({"update_config": {"order": "stop-first"}}, 0)])
def test_waiting_behind_a_proxy_gets_a_warning_unless_it_was_chosen(deploy: Service, count: int) -> None:
    plan = plan_for(make_model(web=make_web(volumes=[DATA], deploy=deploy), nginx={}))
    assert ["nginx" in warning for warning in description.list_warnings(plan, {"web"})] == [True] * count


def test_fastcgi_gets_a_warning() -> None:
    plan = plan_for(make_model(web={"image": "nextcloud:fpm", "expose": ["9000"]}))
    assert "FastCGI" in next(description.list_warnings(plan, {"web"}))


def test_no_secret_is_shown_or_put_into_a_label() -> None:
    settings = {"webhook": "https://hooks.test/s3cret", "env": {"A": "s3cret"}}
    model = make_model(settings, web=make_web(environment={"KEY": "s3cret"}, command=["run", "s3cret"]))
    plan = plan_for(model)
    shown = [
        describe(plan),
        *description.list_warnings(plan, {"web"}),
        json.dumps(define_own(model)["labels"]),
    ]
    assert "s3cret" not in "".join([*shown, repr(plan)])


@pytest.mark.parametrize("source", ["file", "image"])
def test_a_database_is_no_web_service(source: str) -> None:
    web = {"image": "shop", "expose": ["5432"]} if source == "file" else {"image": "shop"}
    image = ImageDefaults(("5432/tcp",))

    with pytest.raises(ProjectRefusedError, match="5432") as refused:
        plan_for(make_model(web=web), image=image)

    assert refused.value.code is ErrorCode.INVALID_PARAMETER
    assert plan_for(make_model({"replica-port": 5432}, web=web), image=image).webs[0].port == 5432


@pytest.mark.parametrize(
    ("web", "entrances"), [({"expose": ["8000"]}, ("frontend",)), ({"ports": publish(8000)}, ())]
)
def test_any_server_that_depends_on_the_web_service_may_be_its_proxy(
    web: Service, entrances: tuple[str, ...]
) -> None:
    model = make_model(
        web={"image": "shop", **web},
        frontend={"image": "pages", "ports": publish(80), "depends_on": {"web": STARTED}},
        crawler={"image": "crawler", "depends_on": {"web": STARTED}},
    )

    plan = plan_for(model)

    assert (plan.fronts, plan.list_entrances()) == (("frontend",), entrances)


def test_load_balancer_has_its_own_security_options() -> None:
    model = make_model(web=make_web(security_opt=["no-new-privileges:true"]))

    assert define_own(model)["security_opt"] == ["label=disable"]


@pytest.mark.wording
@pytest.mark.parametrize(("hostname", "is_name_advised"), [("web", False), ("shop", True)])
def test_hostname_gets_the_advice_of_a_network_alias(hostname, is_name_advised):
    text = describe(plan_for(make_model(web=make_web(hostname=hostname), caller={"image": "caller"})))
    assert ("network alias" in text, "call web " in text) == (True, is_name_advised)
