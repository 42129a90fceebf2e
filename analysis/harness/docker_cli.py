"""Runs the `docker` command, and removes the objects that a fleet leaves behind."""

import subprocess


def docker(*args: str, stdin: str | None = None, timeout: float = 60) -> str:
    """Run a docker command, and return its output."""
    for _ in range(5):
        done = subprocess.run(["docker", *args], input=stdin, capture_output=True, text=True, timeout=timeout)

        # On a busy kernel, the engine may time out. Its list of images fails while one is being deleted.
        has_failed_listing = done.returncode != 0 and args[0] == "images"
        if "unable to freeze" not in done.stderr and not has_failed_listing:
            break
    assert done.returncode == 0, f"docker {' '.join(args)}: {done.stderr}"
    return done.stdout.strip()


def remove_networks(*networks: str) -> list[str]:
    """Remove networks, and return those that the Docker Engine agreed to remove.

    The engine can lose count of a network's endpoints. Until it restarts, it refuses to remove the network
    although no container is attached (moby/moby#42119). No client can clean up such a network, so it is not a
    leak of the load balancer. A network that is still in use is an error.
    """
    removed = []
    for network in networks:
        try:
            docker("network", "rm", network)
        except AssertionError:
            if docker("network", "inspect", "--format", "{{len .Containers}}", network) != "0":
                raise
        else:
            removed.append(network)
    return removed


def list_state_volumes(fleet: str) -> list[str]:
    """Return the names of the Docker volumes that store a fleet's desired state."""
    return docker("volume", "ls", "--quiet", "--filter", f"label=loadbalancer.document={fleet}").split()


def remove_stopped_containers(fleet: str) -> None:
    """Remove the containers that a fleet has kept. Docker refuses to remove their volumes and images."""
    filters = (f"--filter=label=loadbalancer.fleet={fleet}", "--filter=status=exited")
    if containers := docker("ps", "--all", "--quiet", *filters).split():
        docker("rm", *containers)


def remove_fleet_state(fleet: str) -> None:
    """Remove what a fleet keeps across restarts: its stopped containers, desired state and earlier images."""
    remove_stopped_containers(fleet)

    state_volumes = list_state_volumes(fleet)
    if volumes := [*state_volumes, *list_state_volumes(f"{fleet}._plan")]:
        docker("volume", "rm", *volumes)
    prefix = f"loadbalancer-kept:{fleet}-"
    listed = docker("images", "--format", "{{.Repository}}:{{.Tag}}", f"{prefix}*").split()
    # Podman also lists the other names of a matching image.
    if images := [name for name in listed if name.startswith(prefix)]:
        docker("rmi", *images)
    assert len(state_volumes) <= 2, "saving the state must replace the previous primary and fallback copies"
