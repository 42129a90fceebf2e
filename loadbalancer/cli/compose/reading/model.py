"""Queries on the model of a project, which is the output of `docker compose config --format json`. No I/O.

The model writes each `$` as `$$`, so that Compose can read it again.
"""

import copy
import re
from collections.abc import Iterable
from posixpath import basename
from typing import Any

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.cli.errors import CommandError

Model = dict[str, Any]
Service = dict[str, Any]

PROXIES = frozenset({"caddy", "envoy", "haproxy", "httpd", "nginx", "openresty", "proxy", "swag", "traefik"})

DATA_STORES = frozenset(
    {
        *("cassandra", "clickhouse", "cockroach", "couchdb", "database", "db", "influxdb", "mariadb"),
        *("mongo", "mongodb", "mssql", "mysql", "neo4j", "pgbouncer", "pgvector", "postgis", "postgres"),
        *("postgresql", "timescaledb", "dragonfly", "etcd", "keydb", "memcached", "redis", "valkey"),
        *("kafka", "mosquitto", "nats", "rabbitmq", "zookeeper", "elasticsearch", "meilisearch", "minio"),
        *("opensearch", "qdrant", "solr", "typesense", "adminer", "pgadmin4", "phpmyadmin"),
        *("mailcatcher", "mailhog", "mailpit"),
    }
)
"""Databases, caches, brokers and mail sinks, and the consoles for them."""

_SECONDS_BY_UNIT = {"h": 3600, "m": 60, "s": 1, "ms": 0.001}


class ProjectRefusedError(CommandError):
    """The project cannot be deployed as it is described. Nothing was changed, and the exit status is 2."""

    code = ErrorCode.USAGE_ERROR
    exit_code = 2


def get_image(model: Model, name: str) -> str:
    """Return the name of a service's image. Compose makes one up for a build that has none."""
    return str(model["services"][name].get("image") or f"{model['name']}-{name}")


def get_container_name(model: Model, service: str) -> str:
    """Return the name that Compose gives to the first container of a service."""
    return str(model["services"][service].get("container_name") or f"{model['name']}-{service}-1")


def count_replicas(service: Service) -> int:
    deploy = service.get("deploy") or {}
    return int(deploy.get("replicas", service.get("scale", 1)) or 0)


def is_proxy(name: str, service: Service) -> bool:
    return not PROXIES.isdisjoint(_list_keywords(name, service))


def is_data_store(name: str, service: Service) -> bool:
    return not DATA_STORES.isdisjoint(_list_keywords(name, service))


def _list_keywords(name: str, service: Service) -> list[str]:
    """Return the words that tell which program a service runs, such as `redis` for `redis-stack:7`."""
    image = basename(service.get("image", "").partition("@")[0]).partition(":")[0]
    image_words = re.split("[-_]", image)
    return [re.split("[-_]", name.lower())[-1], image_words[0], image_words[-1]]


def list_one_shot_services(model: Model) -> set[str]:
    """Return the services whose completion another one waits for, such as migrations."""
    return {
        name
        for service in model["services"].values()
        for name, dependency in service.get("depends_on", {}).items()
        if dependency["condition"] == "service_completed_successfully"
    }


def is_never_restarted(service: Service) -> bool:
    """Return whether the service rules out a restart, as a task that runs once does."""
    policy = (service.get("deploy") or {}).get("restart_policy", {})
    return service.get("restart") == "no" or policy.get("condition") == "none"


def collect_dependencies(model: Model, names: Iterable[str]) -> set[str]:
    """Return the services on which those in `names` depend, directly or through others."""
    found: set[str] = set()
    pending = [*names]
    while pending:
        new = model["services"][pending.pop()].get("depends_on", {}).keys() - found
        found |= new
        pending += new
    return found


def repair_model(model: Model) -> Model:
    """Return a model that Compose accepts again, which is not true of all of its own output."""
    services = copy.deepcopy(model.get("services") or {})
    for service in services.values():
        # The output omits the services of inactive profiles, but keeps the optional dependencies on them.
        for name in service.get("depends_on", {}).keys() - services.keys():
            del service["depends_on"][name]
        for limit in service.get("ulimits", {}).values():
            if isinstance(limit, dict):  # The output omits each zero.
                limit.setdefault("soft", 0)
                limit.setdefault("hard", 0)
        for devices in service.get("blkio_config", {}).values():
            if isinstance(devices, list):  # The output capitalizes their keys.
                devices[:] = [{key.lower(): value for key, value in device.items()} for device in devices]
    return {**model, "services": services}


def parse_duration(text: str) -> float:
    """Return the seconds of a duration as Compose prints it, such as `1m30s`."""
    parts = re.findall(r"([\d.]+)(ms|h|m|s)", text)
    return sum(float(number) * _SECONDS_BY_UNIT[unit] for number, unit in parts)


def unescape(value: Any) -> Any:
    """Return a copy of a part of the model, with each `$$` replaced by the `$` that it stands for."""
    if isinstance(value, dict):
        return {unescape(key): unescape(item) for key, item in value.items()}
    if isinstance(value, list):
        return [*map(unescape, value)]
    return value.replace("$$", "$") if isinstance(value, str) else value
