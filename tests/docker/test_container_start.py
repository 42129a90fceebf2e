"""`entrypoint`, `init` and `stop-signal` on a real engine."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from analysis.harness.docker_cli import docker
from tests.support.docker.backend import open_backend, wait_for_exit
from tests.support.docker.engine import SERVER_IMAGE
from tests.support.harness import eventually


@pytest.fixture
def image(fleet: str, images: None) -> Iterator[str]:
    """An image whose entry point ignores its arguments, and exits with 40 plus its process ID."""
    script = r"printf '#!/bin/sh\nexit $((40 + $$))\n' > /init && chmod +x /init"
    dockerfile = f'FROM {SERVER_IMAGE}\nUSER root\nRUN {script}\nENTRYPOINT ["/init"]\n'
    docker("build", "--tag", fleet, "-", stdin=dockerfile)
    yield fleet
    docker("rmi", "--force", fleet)


async def test_entrypoint_and_init(fleet: str, image: str) -> None:
    is_first = "sh -c 'test $$ = 1 && exit 41; exit 7'"
    cases: list[tuple[dict[str, Any], int]] = [
        ({}, 41),
        ({"entrypoint": "", "command": is_first}, 7),
        ({"entrypoint": "", "command": is_first, "init": False}, 41),
        ({"entrypoint": "sh -c", "command": "'exit 8'"}, 8),
    ]
    async with open_backend(fleet) as backend:
        for options, status in cases:
            instance = await backend.launch(image=image, **options)
            reason = await wait_for_exit(instance)
            await backend.stop(instance, 0)
            assert reason.exit_status == status, options


async def test_stop_signal(fleet: str, images: None, tmp_path: Path) -> None:
    script = 'trap "touch /out/stopped; exit" USR1; touch /out/ready; while :; do sleep 0.1; done'
    async with open_backend(fleet) as backend:
        instance = await backend.launch(
            command=f"sh -c '{script}'", stop_signal="SIGUSR1", user="root", volumes=(f"{tmp_path}:/out",)
        )
        eventually((tmp_path / "ready").exists, "the handler is installed")
        await backend.stop(instance, 60)
    assert (tmp_path / "stopped").exists()
