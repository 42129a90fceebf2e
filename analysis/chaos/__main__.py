"""`make chaos`: injects each fault several times on the process and Docker backends, and writes a report.

The number and duration of runs are limited. Each run starts its own load balancer and replicas, and all load
goes to loopback.
"""

import argparse
import asyncio
import contextlib
import multiprocessing
import os
import platform
import subprocess
import sys
import tempfile
import traceback
import uuid
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from functools import partial
from itertools import chain
from pathlib import Path
from statistics import median

from analysis.chaos.container_restart import RESTARTS
from analysis.chaos.deployments import DEPLOYMENTS, REPLICAS, options_for_row
from analysis.chaos.docker_command_faults import MANUAL_FAULTS
from analysis.chaos.faults import (
    DOCKER_ONLY,
    FAULTS,
    REQUESTS_PER_SECOND,
    ChaosSystem,
    Fault,
    FaultResult,
    FaultRunner,
    clean_up_fleet,
    freeze_container,
    freeze_process,
    kill_container,
    kill_process,
    make_engine_restart_fault,
)
from analysis.chaos.faulty_engine_proxy import FaultyEngineProxy
from analysis.chaos.restarts import RESTART_FAULTS, prepare_restart_fault
from analysis.context import describe_commit
from analysis.harness.load_balancer import REPLICA_PROGRAMS, LoadBalancer, replica_command
from loadbalancer.config.settings import Settings

BACKENDS = ("process", "docker")

Outcomes = dict[str, list[FaultResult]]
"""The results of one fault on each backend."""


@contextlib.contextmanager
def build_replica_image() -> Iterator[str]:
    """Build an image with the `odd` and `released` test replicas, yield its tag, and remove it afterwards."""
    tag = f"lbtest-{uuid.uuid4().hex[:8]}"
    dockerfile = (
        "FROM loadbalancer-server:latest\nCOPY odd.py released.py ./\nENV HOST=0.0.0.0\nCMD python odd.py\n"
    )
    with tempfile.NamedTemporaryFile("w", suffix=".Dockerfile") as file:
        file.write(dockerfile)
        file.flush()
        context = str(REPLICA_PROGRAMS)
        build = ["docker", "build", "--quiet", "--tag", tag, "--file", file.name, context]
        subprocess.run(build, check=True, capture_output=True)
    try:
        yield tag
    finally:
        subprocess.run(["docker", "rmi", "--force", tag], check=True, capture_output=True)


async def run_fault(name: str, fault: Fault, backend: str, image: str) -> FaultResult:
    """Start a new load balancer and replicas, inject one fault, and return the result.

    A fresh system keeps earlier faults from affecting the result.
    """
    deployment = name in DEPLOYMENTS
    options, replicas = (options_for_row(name), REPLICAS) if deployment else ((), 3)
    # Undo the harness's override.
    options += ("--heartbeat-timeout", str(Settings.model_validate({}).heartbeat_timeout))
    with tempfile.TemporaryDirectory() as folder_name:
        folder = Path(folder_name)
        env = prepare_restart_fault(name, folder)
        if backend == "process":
            command = replica_command("released" if deployment else "odd")
            with LoadBalancer("--command", command, *options, replicas=replicas, env=env) as lb:
                return await fault(ChaosSystem(lb, kill_process, freeze_process, folder=folder))
        if deployment:
            options += ("--command", "python released.py")
        fleet = f"chaos-{uuid.uuid4().hex[:8]}"
        options += ("--backend", "docker", "--image", image, "--fleet", fleet)
        async with FaultyEngineProxy(folder / "docker.sock") as engine:
            env["DOCKER_HOST"] = f"unix://{engine.path}"
            lb = LoadBalancer(*options, replicas=replicas, env=env)
            try:
                await asyncio.to_thread(lb.start)
                return await fault(ChaosSystem(lb, kill_container, freeze_container, engine, fleet, folder))
            finally:
                try:
                    await asyncio.to_thread(lb.__exit__, None, None, None)
                finally:
                    await asyncio.to_thread(clean_up_fleet, fleet)


RUNNERS: dict[str, FaultRunner] = {
    name: partial(run_fault, name, fault)
    # The slowest faults come first, so that they run beside the others.
    for name, fault in {**RESTART_FAULTS, **DEPLOYMENTS, **FAULTS, **MANUAL_FAULTS}.items()
} | RESTARTS


def repeat_fault(
    name: str, run: FaultRunner | None = None, *, backends: Sequence[str], count: int, image: str
) -> Outcomes:
    """Inject a fault `count` times on each backend that it applies to. `run` defaults to `RUNNERS[name]`."""
    run = run or RUNNERS[name]
    return {
        backend: [asyncio.run(run(backend, image)) for _ in range(count)]
        for backend in backends
        if backend == "docker" or not name.startswith(DOCKER_ONLY)
    }


def format_recovery(outcomes: Sequence[FaultResult]) -> str:
    """Format the median and maximum recovery time as a table cell."""
    times = [outcome.recovery for outcome in outcomes if outcome.recovery is not None]
    return f"{median(times):.2f} s ({max(times):.2f} s)" if times else "—"


def format_row(
    fault: str, outcomes: Mapping[str, Sequence[FaultResult]], commit: str = "not recorded"
) -> str:
    """Format the report row for a fault from its results on each backend."""
    requests, failed = Counter[str](), Counter[str]()
    for outcome in chain.from_iterable(outcomes.values()):
        requests += outcome.requests
        failed += outcome.failed
    others = ", ".join(
        f"{count:,} × {outcome}" for outcome, count in sorted(requests.items()) if outcome != "200"
    )
    recoveries = " | ".join(format_recovery(outcomes.get(backend, ())) for backend in BACKENDS)
    runs = sum(map(len, outcomes.values()))
    counts = f"{runs} | {requests.total():,} | {failed.total()} | {others or '—'}"
    return f"| {fault} | {counts} | {recoveries} | {commit} |"


REPORT_TEMPLATE = """# Fault tolerance

The chaos tests inject faults under load and count the failed requests. [Health](health.md) has the rules that they exercise.

`make chaos ARGS="--report docs/reference/fault-tolerance.md"` generates this page. `--only` replaces some of its rows, and `--repeat` sets
the number of runs for each backend.

{runs}

The tests ran on {cores} cores ({system}, Python {python}) with three replicas, the default options, and {rate:g} idempotent requests per
second in an open loop. Each run has its own load balancer. Three faults run at the same time, unless `--parallel` sets
another number.

- *Runs* is the number of runs that a row sums, over both backends. *Commit* is the commit at which the row was recorded.
- *Failed* counts the unsuccessful requests that the load balancer should have served, for example by retrying them.
- *Not 200* counts all unsuccessful requests, by status or client error. It includes unavoidable failures: no load balancer was running, or
  no replica was available for longer than `--queue-timeout`.
- *Recovery* is the median (and maximum) time until all replicas are back in rotation. It is measured from the fault. If the Docker
  Engine was unreachable, it is measured from the moment at which the engine responds again.

| Fault | Runs | Requests | Failed | Not 200 | Recovery, processes | Recovery, containers | Commit |
|---|---|---|---|---|---|---|---|
{rows}

- **SIGSTOP:** requests are retried on another replica once missed heartbeats show that theirs is frozen. They get 504 only if
  `--response-timeout` expires first.
- **A replica that hangs by itself** looks [busy](health.md#busy-or-dead) rather than dead. The request that it is
  handling therefore gets 504 after `--response-timeout`. In this row, *Recovery* ends when a temporary replacement starts serving.
- **The deployment tests** use four replicas and a 3 s drain timeout. In these rows, *Recovery* is the duration of the deployment. *Failed*
  also counts WebSockets closed early, replicas missing from the rotation, and leftover versions or containers. The responses with status
  500 come from the canary of the faulty version.
- **docker restart** uses one minute of load and `--on-exit keep`. *Recovery* is the time between the first and last failed request. The
  minimal server shows how much of that is due to Docker.
- **The tests of hot restarts and SIGTERM** use three clients that send POST requests and never retry. One client uses HTTP/1.1, one uses
  HTTP/2, and one opens a new connection for each request. In these rows, *Recovery* is the duration of the slowest request. A run also
  fails if a replica is replaced, a command reports a wrong exit status, or the load balancer leaks memory or file descriptors. After
  SIGTERM, the clients keep sending until just before the worker exits.
- **SIGKILL at a random moment** has no load. *Failed* counts the replicas that were lost or ran twice after any of the kills.
"""  # noqa: E501 - the lines of a Markdown page


def merge_rows(page: Path, rows: list[str]) -> list[str]:
    """Merge new rows into those of an existing report, replacing rows for the same fault."""
    earlier = (
        [line for line in page.read_text().splitlines() if line.startswith("| ")] if page.exists() else []
    )
    by_fault = {line.split("|")[1]: line for line in [*earlier, *rows]}
    return [line for line in by_fault.values() if not line.lower().startswith("| fault |")]


def describe_runs(rows: Sequence[str]) -> str:
    """Say how many runs the rows of a report rest on."""
    rows_by_runs = Counter(int(row.split("|")[2]) for row in rows)
    counts = ", ".join(f"{runs} for {count} of the rows" for runs, count in sorted(rows_by_runs.items()))
    return f"The number of runs is {counts}. A rare failure may not show in so few."


def format_report(rows: list[str]) -> str:
    """Format the report page from the rows and a description of this machine."""
    return REPORT_TEMPLATE.format(
        cores=os.cpu_count(),
        system=f"{platform.system()} {platform.machine()}",
        python=platform.python_version(),
        rate=REQUESTS_PER_SECOND,
        runs=describe_runs(rows),
        rows="\n".join(rows),
    )


def main() -> int:
    """Inject the selected faults and print a report row for each. Return 1 on any avoidable failure."""
    parser = argparse.ArgumentParser(prog="python -m analysis.chaos", description=__doc__)
    parser.add_argument("--backend", choices=[*BACKENDS, "both"], default="both", help="replica backend")
    parser.add_argument("--repeat", type=int, default=5, help="number of runs per fault")
    parser.add_argument("--parallel", type=int, default=3, help="number of faults that run at the same time")
    parser.add_argument("--only", default="", help="inject only the faults whose names contain this text")
    parser.add_argument("--restart-engine", default="", help="command that restarts the Docker Engine")
    parser.add_argument("--restarted", default="", help="suffix for the name of the 'engine restarted' fault")
    parser.add_argument("--report", type=Path, help="page to write the report to")
    options = parser.parse_args()
    backends = BACKENDS if options.backend == "both" else (options.backend,)
    if options.parallel < 1 or options.repeat < 1:
        parser.error("--parallel and --repeat must be at least 1")
    names = [name for name in RUNNERS if options.only in name]
    engine_fault = f"engine restarted{options.restarted}"
    restarts_engine = options.restart_engine and options.only in engine_fault
    commit = describe_commit() or "not recorded"
    rows: list[str] = []
    lost = 0

    def record(name: str, outcomes: Outcomes) -> None:
        nonlocal lost
        if outcomes:
            rows.append(format_row(name, outcomes, commit))
            print(rows[-1], flush=True)
        for outcome in chain.from_iterable(outcomes.values()):
            if failed := +outcome.failed:
                print(f"A run of {name!r} failed: {dict(failed)}", file=sys.stderr)
                lost += failed.total()

    with build_replica_image() if "docker" in backends else contextlib.nullcontext("") as image:
        repeat = partial(repeat_fault, backends=backends, count=options.repeat, image=image)
        # Other start methods cannot import the functions of a package's `__main__`.
        with ProcessPoolExecutor(options.parallel, multiprocessing.get_context("fork")) as pool:
            futures = {pool.submit(repeat, name): name for name in names}
            try:
                for future in as_completed(futures):
                    if (error := future.exception()) is None:
                        record(futures[future], future.result())
                    else:  # The rows of the other faults are still worth keeping.
                        traceback.print_exception(error)
                        print(f"The fault {futures[future]!r} did not finish.", file=sys.stderr)
                        lost += 1
            finally:
                pool.shutdown(cancel_futures=True)
        if restarts_engine:  # This fault runs alone, because it affects every container.
            run = partial(run_fault, engine_fault, make_engine_restart_fault(options.restart_engine))
            record(engine_fault, repeat(engine_fault, run))
    if options.report:
        options.report.write_text(format_report(merge_rows(options.report, rows)))
    return 1 if lost else 0


if __name__ == "__main__":
    sys.exit(main())
