"""Finds and removes the anonymous volumes that a fleet has recorded for its replicas."""

import json

from analysis.harness.docker_cli import docker, remove_stopped_containers


def list_markers(fleet: str) -> list[str]:
    return docker("volume", "ls", "--quiet", "--filter", f"label=loadbalancer.volume.fleet={fleet}").split()


def remove_anonymous_volumes(fleet: str) -> None:
    remove_stopped_containers(fleet)
    for marker in list_markers(fleet):
        mounts = docker("volume", "inspect", "-f", '{{index .Labels "loadbalancer.volume.mounts"}}', marker)
        docker("volume", "rm", "--force", marker, *json.loads(mounts).values())
