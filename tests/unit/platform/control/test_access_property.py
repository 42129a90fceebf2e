"""Random changes without consent open no path. The proxy's router and middleware are the judges."""

import json
import random
import signal

import pytest

from loadbalancer.errors import LoadBalancerError
from loadbalancer.proxy.message.peer import DownstreamPeer
from loadbalancer.proxy.message.request import RequestReader
from loadbalancer.proxy.message.trusted_proxies import TrustedProxies
from loadbalancer.proxy.middleware.auth_client import ForwardAuthClient
from loadbalancer.proxy.middleware.base import MiddlewareContext
from tests.support.control.moves import up
from tests.support.control.rig import service_table
from tests.support.middleware_rig import ANN_ENTRY
from tests.support.proxy.middleware import IDS, LIMITS

pytestmark = pytest.mark.virtual_time

OWNERS = {"": ("own", "extra"), "one": ("shop", "admin"), "two": ("blog",)}

TABLES = ({"allow": "10.0.0.1"}, {"basic-auth": ANN_ENTRY})
VALUES = {
    "host": ["a.test", "a.test", "*.test", ["a.test", "b.test"]],
    "path": ["/a", "/b", "/a/b", "/A", ["/a", "/b"]],
    "strip-path": [True],
    "allow": ["10.0.0.1"],
    "basic-auth": [ANN_ENTRY],
    "forward-auth": ["http://auth.test/"],
    "private": ["/a", "/b", "/a/*", "/a/b/**", "/*/b", "/*.sql", ["/a/b", "/b"]],
    "route": [{path: table} for path in ("/a", "/a/b", "/b", "/b/index.html") for table in TABLES],
    "public": [True],
}

HOSTS = ("a.test", "b.test", "c.test", "other")
PREFIXES = ("", "/a", "/b", "/A", "/c", "/a/b", "/b/a", "/b/b", "/c/b", "/a/b/b", "/b/a/b")
PATHS = [prefix + rest or "/" for prefix in PREFIXES for rest in ("", "/c", ".json", "/d.sql") if prefix]


def observe(world):
    """Return what an anonymous client meets at each address, with the service that gets its request."""
    router, found = world.lb.directory.build_router(None), {}
    for host in HOSTS:
        for path in ("/", *PATHS):
            if service := router.find(host.encode(), path.encode()):
                found[host + path] = find_obstacle(service, host, path), service.name
    return found


def find_obstacle(service, host, path):
    reader = RequestReader(DownstreamPeer("192.0.2.1", "http", bytes, TrustedProxies(())), LIMITS, IDS)
    request = reader.read(f"GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())
    context = MiddlewareContext(request, ForwardAuthClient(lambda name: None), (), None)

    chain = service.middleware.request_middleware if service.middleware else ()
    is_protected = any(middleware.on_request(context) is not None for middleware in chain)
    try:
        service.prepare_request(request)
    except LoadBalancerError:
        return "private"
    return "protected" if is_protected else "open"


def edit(rng, table):
    """Return a table with a few keys added, changed or removed."""
    table = {**table}
    for key in rng.sample(sorted(VALUES), rng.randint(1, 3)):
        if key in table and rng.random() < 0.7:
            del table[key]
        elif key != "public" or rng.random() < 0.3:
            table[key] = rng.choice(VALUES[key])
    return table


async def change(world, rng, tables):
    """Make a random change, and return whether `public = true` consents to all that it opens."""
    project = rng.choice(sorted(OWNERS))
    name = rng.choice(OWNERS[project])
    how = rng.choice(["edit"] * 6 + ["remove", "rollback", "dashboard"])

    if how in ("rollback", "dashboard"):
        method, path = ("POST", "rollback") if how == "rollback" else ("DELETE", "deploy")
        await world.admin_request(method, f"/lb/services/{name}/{path}", {})
        return False

    wanted = {own: tables[own] for own in OWNERS[project] if own in tables and (own, how) != (name, "remove")}
    if how == "edit":
        wanted[name] = edit(rng, tables.get(name, {"image": f"{name}:1", "replicas": 1, "bake": 0}))
        for other in wanted if rng.random() < 0.3 else ():
            wanted[other] = edit(rng, wanted[other])

    way = "up" if project else rng.choice(["apply", "sighup", "restart"])
    if way == "up" and how == "remove":
        status, _ = await world.admin_request("DELETE", f"/lb/projects/{project}?services={name}")
    elif way == "up":
        services = {service: {"options": table} for service, table in wanted.items()}
        status, _ = await world.admin_request("PUT", f"/lb/projects/{project}", {"services": services})
    elif way == "apply":
        status, _ = await world.admin_request("PUT", "/lb/services", {"service": wanted})
    else:
        world.file.write_text(f"service = {json.dumps(wanted, separators=(', ', ' = '))}")
        if way == "sighup":
            world.lb.signal(signal.SIGHUP)
        else:
            await world.restart("kill", empty=True)
        await world.settle()
        status = 400 if await world.get_config_errors() else 200

    assert status < 500
    if status == 200:
        tables.pop(name, None)
        tables |= wanted
    return way in ("sighup", "restart")


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 7))])
async def test_no_change_opens_a_path_without_consent(world, seed):
    rng, tables, closed = random.Random(seed), {}, 0
    # Without any service, an invalid file would end a start.
    await world.start("", empty=True)
    await up(world, service_table("first"))

    after = {}
    for step in range(40):
        before = after
        is_unattended = await change(world, rng, tables)
        await world.settle()
        after = observe(world)

        for address, (old, old_name) in before.items():
            new, name = after.get(address, ("private", ""))
            closed += old != "open"
            if new == old or old == "open" or new == "private":
                continue

            # `public = true` is the one consent that these changes may have.
            assert world.controllers[name].published_entry.options.public, (step, address, old, new)
            assert is_unattended or (old == "protected" and name != old_name), (step, address, old, new)

    assert closed, "this seed has protected nothing"
