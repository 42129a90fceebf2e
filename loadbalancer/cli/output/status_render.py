"""Renders `loadbalancer status` for a terminal: the summary, the problems, then the details. No I/O."""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from rich.console import Group, RenderableType

from loadbalancer.cli.output import deploy_progress
from loadbalancer.cli.output.terminal import LEVEL_STYLES, Cell, make_labeled_grid, make_table, make_text

Json = Mapping[str, Any]

NUMERIC_COLUMNS = (
    "up",
    "ver.",
    "open",
    "req/s",
    "requests",
    "errors",
    "p50",
    "p99",
    "restarts",
    "memory",
    "CPU",
)

MAX_NAMED_REPLICAS = 3
"""When several replicas have the same failure reason, at most this many are listed by name."""

URGENCY_SORT_THRESHOLD = 12
"""If a service has more replicas than this, the status table lists unavailable, failing and slow replicas
first.
"""

_LEVELS_BY_STATE = {"up": "good", "down": "bad"}


def render_status(state: Json, rates: Mapping[str, float | None], *, is_service_named: bool = False) -> Group:
    """Render a table of services if there are several and the user selected none. Otherwise, render the
    replicas of one service.

    Args:
        state: The result of a `status.StatusPoller`.
        rates: Requests per second by hostname.
        is_service_named: Whether the user selected a service.
    """
    status = state.get("status")
    if status is None:
        up = sum(replica["state"] == "up" for replica in state["fleet"]["replicas"])
        return Group(
            make_text(f"{up} of {state['fleet']['desired']} replicas are up"),
            *_render_service(state, {}, rates),
        )
    if not status["services"]:
        return render_summary(status)
    if len(status["services"]) > 1 and not is_service_named:
        return render_services(status)
    selected = list_selected(status)
    lines = [
        f"service {service['service']} at {_format_routes(service)}"
        for service in selected
        if is_service_named
    ]
    lines += [describe_certificate(service["certificate"]) for service in selected if service["certificate"]]
    lines += [
        f"version {service['version']} is commit {shorten_commit(service['commit'])}"
        for service in selected
        if service.get("commit")
    ]
    lines += list_drift(selected)
    cron_jobs = [job for service in selected for job in service.get("cron", ())]
    return Group(
        render_summary(status),
        *_render_service(state, status["replicas"], rates, list_workers(status), cron_jobs),
        *map(make_text, lines),
    )


def shorten_commit(commit: str) -> str:
    """Abbreviate a Git commit ID, and keep its `-dirty` suffix."""
    id, separator, suffix = commit.partition("-")
    return id[:8] + separator + suffix


def list_selected(status: Json) -> list[Json]:
    """Return the entry of the service that a `/lb/status` report addresses, as a list."""
    return [service for service in status["services"] if service["service"] == status["service"]]


def list_workers(status: Json) -> list[Json]:
    """Return the workers of the service that a `/lb/status` report addresses, each with its `process`."""
    return [
        {**worker, "process": process["name"]}
        for service in list_selected(status)
        for process in service.get("workers", ())
        for worker in process["replicas"]
    ]


def render_summary(status: Json) -> Group:
    """Render the one-line overall status, then each problem with its cause and suggested fix. `status` is the
    report from `/lb/status`.
    """
    parts: list[RenderableType] = [make_text(status["verdict"], f"bold {LEVEL_STYLES[status['level']]}")]
    for problem in status["problems"]:
        title = make_text(
            problem["title"], "" if problem["level"] == "good" else LEVEL_STYLES[problem["level"]]
        )
        lines = make_labeled_grid(
            ("why:", problem["trouble"]), ("output:", problem["output"]), ("fix:", problem["remedy"])
        )
        parts += ["", title, lines]
    return Group(*parts)


def render_services(status: Json) -> Group:
    """Render the overall status and its problems, followed by a table with one row for each service."""
    rows: list[Sequence[Cell]] = [
        (
            service["service"],
            make_text(service["state"], LEVEL_STYLES[service["level"]]),
            f"{service['up']}/{service['N']}" if _has_web_replicas(service) else "",
            ", ".join(
                f"{kind['name']} {kind['up']}/{kind['desired']}" for kind in service.get("workers", ())
            ),
            _summarize_cron(service.get("cron", ())),
            str(service["version"]),
            str(service["traffic"]["requests"]),
            str(service["traffic"]["errors"] or ""),
            _format_routes(service),
        )
        for service in status["services"]
    ]
    return Group(
        render_summary(status),
        "",
        make_table(
            ("service", "state", "up", "workers", "cron", "ver.", "requests", "errors", "address"),
            rows,
            NUMERIC_COLUMNS,
        ),
        make_text("Counts cover the last minute. Use `status --service NAME` to see the replicas.", "dim"),
        *map(make_text, list_drift(status["services"])),
        *(make_text(describe_certificate(certificate)) for certificate in status["certificates"]),
    )


def list_drift(services: Sequence[Json]) -> list[str]:
    """Return lines that describe how each service's running version differs from its configuration.
    `services` are entries from `/lb/status`.
    """
    return [
        line
        for row in services
        for line in deploy_progress.describe_drift(
            "" if row["service"] == "default" else row["service"],
            row.get("drift", ()),
            is_project=bool(row.get("project")),
        )
    ]


def render_version(info: Json) -> Group:
    """Render one version from `/lb/versions` as a heading, followed by its image, folder, commit, command and
    changes.
    """
    details = (
        f"version {info['version']}",
        info["current"] and "current",
        info.get("rejected") and "rolled back",
        info["replicas"] and f"{info['replicas']} replica{'s' * (info['replicas'] > 1)}",
        info["since"] and f"since {info['since'][:16].replace('T', ' ')} UTC",
    )
    changes = ", ".join(info.get("changes", ()))
    if changes and info.get("compared_with") not in (None, info["version"] - 1):
        changes += f" (compared with version {info['compared_with']})"
    lines = make_labeled_grid(
        ("image:", info["image"]),
        ("folder:", info.get("folder", "")),
        ("commit:", info.get("commit") or ""),
        ("command:", info["command"]),
        ("changes:", changes),
    )
    return Group(make_text(", ".join(filter(None, details)), "bold"), lines)


def describe_certificate(certificate: Json) -> str:
    """Return a line with the hosts, state and expiry date of a certificate from `/lb/certificates`."""
    state = "" if certificate["state"] == "valid" and certificate["ends"] else certificate["state"]
    expiry = f"valid until {certificate['ends'][:10]}" if certificate["ends"] else ""
    hosts = ", ".join(certificate["hosts"]) or certificate["name"]
    return f"certificate of {hosts}: {', '.join(filter(None, (state, expiry)))}"


def describe_scaling(scaling: Json) -> str:
    """Describe the autoscaler's state in one line. `scaling` is the message of `/lb/scaling`."""
    line = (
        f"scaling: {scaling['state']}, {scaling['concurrency']} in flight, {scaling['had']} of "
        f"{scaling['wanted']} replicas for {scaling['target']:g} each"
    )
    return f"{line}; {scaling['reason']}" if scaling["reason"] else line


def _has_web_replicas(service: Json) -> bool:
    return bool(service.get("has_web", True)) and service.get("served_by") != "static"


def _summarize_cron(jobs: Sequence[Json]) -> Cell:
    if failing := sum(job["problem"] is not None for job in jobs):
        return make_text(f"{len(jobs) - failing}/{len(jobs)}", LEVEL_STYLES["warn"])
    return f"{len(jobs)}/{len(jobs)}" if jobs else ""


def _format_routes(service: Json) -> str:
    return ", ".join(service["addresses"]) or ("no route yet" if service.get("has_web", True) else "no route")


def _render_service(
    state: Json,
    traffic: Json,
    rates: Mapping[str, float | None],
    workers: Sequence[Json] = (),
    cron_jobs: Sequence[Json] = (),
) -> Iterator[RenderableType]:
    replicas = [
        {**replica, "minute": traffic.get(replica["hostname"], {})} for replica in state["fleet"]["replicas"]
    ]
    if len(replicas) > URGENCY_SORT_THRESHOLD:
        replicas.sort(key=_rank_urgency, reverse=True)
    has_mixed_versions = len({replica["version"] for replica in replicas}) > 1
    usage = state.get("usage", {})
    rows = [
        (
            *_build_cells(replica, rates.get(replica["hostname"]), has_mixed_versions),
            *_build_usage_cells(usage.get(replica["hostname"])),
            replica.get("node") or "",
        )
        for replica in replicas
    ]
    yield ""
    if rows:
        yield make_table(
            (
                "replica",
                "state",
                "ver.",
                "open",
                "req/s",
                "requests",
                "errors",
                "p50",
                "p99",
                "memory",
                "CPU",
                "node",
            ),
            rows,
            NUMERIC_COLUMNS,
        )
        yield make_text("open: requests in flight. Counts and latencies cover the last minute.", "dim")
        yield ""
    if workers:
        headings: Sequence[str] = ("worker", "process", "state", "ver.", "restarts", "memory", "CPU", "node")
        rows = [
            (
                *_build_worker_cells(one),
                *_build_usage_cells(usage.get(one["hostname"])),
                one.get("node") or "",
            )
            for one in workers
        ]
        yield make_table(headings, rows, NUMERIC_COLUMNS)
        yield ""
    if cron_jobs:
        headings = ("cron job", "schedule", "last run (UTC)", "result", "next run (UTC)")
        yield make_table(headings, [*map(_build_cron_cells, cron_jobs)])
        yield ""
    yield from map(make_text, _group_reasons([*replicas, *workers]))
    yield make_text(deploy_progress.describe_deployment(state["deployment"]))
    if state["scaling"]["state"] != "off":
        yield make_text(describe_scaling(state["scaling"]))


def _rank_urgency(replica: Json) -> tuple[bool, bool, int]:
    """Return a key for a descending sort of replicas: first those that are not up, then those with errors,
    then the slowest.

    Latencies are compared in coarse buckets, so that rows do not jump between refreshes.
    """
    minute = replica["minute"]
    return (
        _get_display_state(replica) != "up",
        bool(minute.get("errors")),
        int((minute.get("p50") or 0) / 25).bit_length(),
    )


def _get_display_state(replica: Json) -> str:
    return str(replica["state"] if replica["load"] == "normal" else replica["load"])


def _build_cells(replica: Json, rate: float | None, has_mixed_versions: bool) -> Sequence[Cell]:
    minute, state = replica["minute"], _get_display_state(replica)
    return (
        replica["hostname"],
        make_text(state, LEVEL_STYLES[_LEVELS_BY_STATE.get(state, "warn")]),
        str(replica["version"]) if has_mixed_versions else "",
        str(replica["in_flight"]),
        "" if rate is None else f"{rate:.0f}",
        str(minute.get("requests", "")),
        make_text(str(minute.get("errors") or ""), LEVEL_STYLES["bad"]),
        _format_duration(minute.get("p50")),
        _format_duration(minute.get("p99")),
    )


def _build_worker_cells(worker: Json) -> Sequence[Cell]:
    state = make_text(worker["state"], LEVEL_STYLES[_LEVELS_BY_STATE.get(worker["state"], "warn")])
    return worker["hostname"], worker["process"], state, str(worker["version"]), str(worker["restarts"] or "")


def _build_usage_cells(usage: Json | None) -> Sequence[Cell]:
    if usage is None:
        return "", ""
    mebibytes, cpu = usage["memory_bytes"] / 2**20, usage["cpu_percent"]
    memory = f"{mebibytes / 1024:.1f}G" if mebibytes >= 1000 else f"{mebibytes:.{int(mebibytes < 10)}f}M"
    return memory, "" if cpu is None else f"{cpu:.0f}%"


def _build_cron_cells(job: Json) -> Sequence[Cell]:
    last = job["last_run"] or {"time": None, "status": "no run yet"}
    style = LEVEL_STYLES["warn"] if job["problem"] else LEVEL_STYLES["good"] if job["last_success"] else ""
    last_time, next_time = ((time or "")[:16].replace("T", " ") for time in (last["time"], job["next_time"]))
    schedule = job["schedule"] + ("" if job["timezone"] == "UTC" else f" ({job['timezone']})")
    return job["name"], schedule, last_time, make_text(last["status"], style), next_time


def _format_duration(milliseconds: float | None) -> str:
    if milliseconds is None:
        return ""
    if milliseconds >= 1000:
        return f"{milliseconds / 1000:.1f}s"
    return f"{milliseconds:.{int(milliseconds < 10)}f}ms"


def _group_reasons(replicas: Sequence[Json]) -> Iterator[str]:
    """Yield one line for each distinct failure reason, naming the replicas that it affects.

    Reasons that differ only in hostnames, ports or times count as the same.
    """
    groups: dict[tuple[bool, str], list[Json]] = {}
    for replica in replicas:
        if replica["reason"]:
            normalized = re.sub(r"\d{4,}|[:.,]\d+", "", replica["reason"].replace(replica["hostname"], ""))
            groups.setdefault((_get_display_state(replica) == "up", normalized), []).append(replica)
    for (is_resolved, _), group in groups.items():
        names = ", ".join(replica["hostname"] for replica in group[:MAX_NAMED_REPLICAS])
        others = f" and {len(group) - MAX_NAMED_REPLICAS} more" if len(group) > MAX_NAMED_REPLICAS else ""
        restarts = sum(replica["restarts"] for replica in group)
        count = f" ({restarts} restart{'s' * (restarts > 1)})" if restarts else ""
        reason = group[0]["reason"].removeprefix(f"{group[0]['hostname']} ")
        yield f"{names}{others}{count}{', earlier' if is_resolved else ''}: {reason}"
