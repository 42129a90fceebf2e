"""Inspect data like that of a container that Compose has created."""

from typing import Any

SECRET = "hunter2"


def image_id(digit: int) -> str:
    return f"sha256:{str(digit) * 64}"


def make_inspect_data(
    image: str = "shop-web", build: int = 1, host: dict[str, Any] | None = None, **config: Any
) -> dict[str, Any]:
    """Return the inspect data of a container. `host` and `config` override `HostConfig` and `Config`."""
    return {
        "Id": "9ae9baedcf0c" + "0" * 52,
        "Created": "2026-01-02T03:04:05.678901234Z",
        "Image": image_id(build),
        "Config": {
            "Hostname": "9ae9baedcf0c",
            "Image": image,
            "Env": [f"PASSWORD={SECRET}", "PATH=/bin"],
            "Cmd": ["serve", f"--key={SECRET}"],
            "Entrypoint": None,
            "Labels": {"com.docker.compose.service": "web", "team": "shop"},
            **config,
        },
        "HostConfig": {
            "NetworkMode": "shop_default",
            "RestartPolicy": {"Name": "always", "MaximumRetryCount": 0},
            "LogConfig": {"Type": "json-file", "Config": {}},
            **(host or {}),
        },
        "NetworkSettings": {"Networks": {"shop_default": {"Aliases": ["web"], "Links": None}}},
    }
