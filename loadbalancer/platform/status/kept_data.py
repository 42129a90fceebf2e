"""Names the stopped containers whose data is no longer on the site. No I/O."""

from collections.abc import Collection, Iterator, Sequence

from loadbalancer.api.problems import Remedies
from loadbalancer.fleet.model.container_data import KeptContainer
from loadbalancer.platform.status.summary import Severity, StatusProblem


def describe_kept_data(
    containers: Sequence[KeptContainer], existing: Collection[str]
) -> Iterator[StatusProblem]:
    """Yield a warning for each service. It names every container, because nothing else leads to them.

    Args:
        existing: The server's services. A removed one has no status, so its warning appears in that of all.
    """
    by_service: dict[str, list[str]] = {}
    for container in containers:
        by_service.setdefault(container.service, []).append(container.name)

    for service, names in by_service.items():
        subject = "a stopped container" if len(names) == 1 else f"{len(names)} stopped containers"
        yield StatusProblem(
            Severity.WARN,
            f"{service} has data in {subject}",
            f"`docker system prune` would delete the files that were written in {', '.join(names)}",
            Remedies(advise_on_copying(names[0]), f"if they are not needed, run `docker rm {names[0]}`"),
            services=(service,) if service in existing else (),
        )


def advise_on_copying(container: str) -> str:
    return f"list the files with `docker diff {container}`, and copy them with `docker cp {container}:PATH .`"
