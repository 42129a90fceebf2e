"""Configures Caddy and Traefik for the benchmark's varied GETs and its real site.

Both keep as many connections to the replicas as nginx does. Neither opens an admin port, looks for updates or
writes outside the benchmark's directory.
"""

import json
import re
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from loadbalancer.proxy.middleware.compression import MIN_COMPRESS_BYTES

CADDY_NAME, TRAEFIK_NAME = "Caddy", "Traefik"

PROGRAMS = {CADDY_NAME: "caddy", TRAEFIK_NAME: "traefik"}

_HOST = "127.0.0.1"

_IDLE_CONNECTIONS = 256
"""The number of idle connections that are kept to each replica."""


@dataclass(frozen=True)
class ProxyConfig:
    """What Caddy or Traefik has to do.

    Args:
        replicas: The addresses of the replicas, as `host:port`.
        certificate: The PEM file with the certificate and its key, or None for no TLS.
        access_log: The file for a JSON access log, or None for no log.
        matches_host: Whether the route is chosen by the request's host.
        compressed_types: The media types that are compressed with gzip.
        gzip_level: Caddy's level of compression. Traefik has no such setting.
        rate_limit: Traefik's limit of requests per second for each client, or 0 for none. Caddy has a rate
            limit only as a plugin.
    """

    port: int
    replicas: Sequence[str]
    certificate: Path | None
    access_log: Path | None
    matches_host: bool
    compressed_types: Sequence[str]
    gzip_level: int
    rate_limit: int


def prepare_command(name: str, config: ProxyConfig, directory: Path) -> list[str]:
    """Write the configuration of Caddy or Traefik to `directory`, and return the command that starts it."""
    if name == CADDY_NAME:
        file = directory / "caddy.json"
        file.write_text(json.dumps(_build_caddy_config(config)))
        folders = [f"XDG_{kind}_HOME={directory}" for kind in ("CONFIG", "DATA")]
        return ["env", *folders, PROGRAMS[name], "run", "--config", str(file)]

    # Traefik reads YAML, of which JSON is a subset.
    file, routes = directory / "traefik.yml", directory / "traefik-routes.yml"
    routes.write_text(json.dumps(_build_traefik_routes(config)))
    file.write_text(json.dumps(_build_traefik_config(config, routes)))
    return [PROGRAMS[name], f"--configFile={file}"]


def read_version(name: str) -> str:
    """Return the version of the installed Caddy or Traefik."""
    output = subprocess.run([PROGRAMS[name], "version"], capture_output=True, text=True, check=True).stdout
    return match[0] if (match := re.search(r"\d+\.\d+\.\d+", output)) else "of an unknown version"


def _build_caddy_config(config: ProxyConfig) -> dict[str, Any]:
    proxy = {
        "handler": "reverse_proxy",
        "upstreams": [{"dial": address} for address in config.replicas],
        "load_balancing": {"selection_policy": {"policy": "random"}},
        "headers": {"request": {"set": {"X-Request-Id": ["{http.request.uuid}"]}}},
        "transport": {"protocol": "http", "keep_alive": {"max_idle_conns_per_host": _IDLE_CONNECTIONS}},
    }
    encoder = {
        "handler": "encode",
        "encodings": {"gzip": {"level": config.gzip_level}},
        "minimum_length": MIN_COMPRESS_BYTES,
        "match": {"headers": {"Content-Type": [f"{name}*" for name in config.compressed_types]}},
    }
    route = {
        "match": [{"host": [_HOST]}] if config.matches_host else [],
        "handle": [encoder, proxy] if config.compressed_types else [proxy],
    }
    server: dict[str, Any] = {
        "listen": [f"{_HOST}:{config.port}"],
        "protocols": ["h1", "h2"],
        "automatic_https": {"disable": True},
        "routes": [route],
    }
    apps: dict[str, Any] = {"http": {"servers": {"bench": server}}}
    logs: dict[str, Any] = {}

    if config.certificate is not None:
        files = {"certificate": str(config.certificate), "key": str(config.certificate)}
        apps["tls"] = {"certificates": {"load_files": [files]}, "disable_ocsp_stapling": True}
        server["tls_connection_policies"] = [{"default_sni": _HOST}]

    if config.access_log is not None:
        # By default, Caddy logs all headers of the request and the response, which no other peer does.
        omitted = {field: {"filter": "delete"} for field in ("request>headers", "resp_headers")}
        server["logs"] = {}
        logs["default"] = {"exclude": ["http.log.access"]}
        logs["access"] = {
            "include": ["http.log.access"],
            "writer": {"output": "file", "filename": str(config.access_log), "roll": False},
            "encoder": {"format": "filter", "wrap": {"format": "json"}, "fields": omitted},
        }

    return {"admin": {"disabled": True}, "logging": {"logs": logs}, "apps": apps}


def _build_traefik_config(config: ProxyConfig, routes: Path) -> dict[str, Any]:
    settings: dict[str, Any] = {
        "global": {"checkNewVersion": False, "sendAnonymousUsage": False},
        "entryPoints": {"clients": {"address": f"{_HOST}:{config.port}"}},
        "serversTransport": {"maxIdleConnsPerHost": _IDLE_CONNECTIONS},
        "providers": {"file": {"filename": str(routes), "watch": False}},
    }
    if config.access_log is not None:
        settings["accessLog"] = {
            "filePath": str(config.access_log),
            "format": "json",
            "bufferingSize": 100,
            "fields": {"headers": {"names": {"User-Agent": "keep", "Referer": "keep"}}},
        }
    return settings


def _build_traefik_routes(config: ProxyConfig) -> dict[str, Any]:
    middlewares: dict[str, Any] = {}
    if config.rate_limit:
        middlewares["limit"] = {"rateLimit": {"average": config.rate_limit, "burst": config.rate_limit}}
    if config.compressed_types:
        middlewares["gzip"] = {
            "compress": {
                "includedContentTypes": [*config.compressed_types],
                "minResponseBodyBytes": MIN_COMPRESS_BYTES,
            }
        }

    router: dict[str, Any] = {
        "rule": f"Host(`{_HOST}`)" if config.matches_host else "PathPrefix(`/`)",
        "service": "replicas",
    }
    servers = [{"url": f"http://{address}"} for address in config.replicas]
    routes: dict[str, Any] = {
        "http": {
            "routers": {"site": router},
            "services": {"replicas": {"loadBalancer": {"servers": servers}}},
        }
    }

    # Traefik rejects an empty section.
    if middlewares:
        routes["http"]["middlewares"] = middlewares
        router["middlewares"] = [*middlewares]

    if config.certificate is not None:
        files = {"certFile": str(config.certificate), "keyFile": str(config.certificate)}
        routes["tls"] = {"stores": {"default": {"defaultCertificate": files}}}
        router["tls"] = {}
    return routes
