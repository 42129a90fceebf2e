"""Shows the progress of a deployment: a progress bar on a terminal, or otherwise one line per stage."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from loadbalancer.advice import advise_on_drift, cli_hint
from loadbalancer.cli.client import waiting
from loadbalancer.cli.client.admin_client import AdminClient
from loadbalancer.cli.errors import CommandError, DetachedError, OperationInProgressError
from loadbalancer.cli.output import job_output
from loadbalancer.cli.output.hints import add_destination
from loadbalancer.error_codes import ErrorCode
from loadbalancer.util.printable import make_printable

if TYPE_CHECKING:
    from rich.progress import Progress, TaskID

    from loadbalancer.api.deployments import DeploymentSchema, KnownVersion, Stage, VersionState

RESTARTED_MESSAGE = "the load balancer restarted and kept its existing replicas; deploy again"

FINAL_STATES = ("idle", "done", "rolled-back", "failed")


def wait_for_deployment(
    initial: DeploymentSchema,
    client: AdminClient,
    expected_state: Stage,
    printer: job_output.PreDeployPrinter | None = None,
) -> int:
    """Show the progress of a deployment until it finishes. Return 0 if it ends in `expected_state`, and raise
    `CommandError` otherwise.
    """

    def poll() -> DeploymentSchema:
        try:
            return client.get_deployment(initial["id"], retry_if=waiting.is_restarting)
        except CommandError as error:
            if error.code is not ErrorCode.UNKNOWN_DEPLOYMENT:
                raise
            return {**initial, "state": "failed", "reason": RESTARTED_MESSAGE}

    def print_jobs(ids: Sequence[str]) -> None:
        if not is_rollback:  # A rollback may reuse the record of the deployment that ran them.
            job_printer.print_jobs(client, ids)

    is_rollback = initial.get("cause") == "manual"
    job_printer = printer or job_output.PreDeployPrinter()
    try:
        final = follow_deployment(initial, poll, print_jobs)
    except KeyboardInterrupt:
        status_command = cli_hint("deploy --status", client.service)
        raise DetachedError(f"the deployment continues; to check on it, run: {status_command}") from None
    if final["state"] != expected_state:
        if output := format_pre_deploy_output(final):
            print(output, file=sys.stderr)
        raise CommandError(describe_failure(final, is_rollback=is_rollback), code=ErrorCode.DEPLOYMENT_FAILED)
    print(describe_deployment(final))
    return 0


def follow_deployment(
    initial: DeploymentSchema,
    poll: Callable[[], DeploymentSchema],
    print_jobs: Callable[[Sequence[str]], None] = lambda ids: None,
) -> DeploymentSchema:
    """Show the progress of a deployment until it finishes, and return its final state.

    Args:
        initial: The initial state of the deployment.
        poll: Fetches the current state.
        print_jobs: Prints the new output of the pre-deploy commands with the given job IDs.
    """
    # `status` and `--help` import this module too, and need no progress bar.
    from rich.console import Console
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

    console = Console(stderr=True)
    progress = Progress(
        TextColumn("{task.description}", markup=False),
        BarColumn(),
        MofNCompleteColumn(),
        TimeElapsedColumn(),
        console=console,
        disable=not console.is_terminal,
    )
    if "note" in initial:
        print(f"note: {make_printable(initial['note'])}", file=sys.stderr)
    with progress:
        bar = progress.add_task("", total=None)
        shown = ("", False)
        for count, _ in enumerate(waiting.poll()):
            state = poll() if count else initial
            if state["id"] != initial["id"] and "outcome" not in state:
                state = _infer_final_state(initial, state)
            _update_progress(progress, bar, state)
            print_jobs(job_ids := state.get("jobs", ()))
            if state["state"] in FINAL_STATES:
                break
            line = (state["state"] + state.get("waiting", ""), _is_pre_deploy_running(state))
            if not console.is_terminal and line != shown and not (job_ids and line[1]):
                print(describe_deployment(state), file=sys.stderr, flush=True)
            shown = line
    return state


def start_when_idle(client: AdminClient, request: Callable[[], DeploymentSchema]) -> DeploymentSchema:
    """Call `request` until no other deployment is in progress, and return the new one's initial state."""
    reported_id = None
    for _ in waiting.poll():
        try:
            return request()
        except CommandError as error:
            if reported_id is not None and error.code is ErrorCode.SERVICE_NOT_STARTED:
                # The load balancer has restarted during the wait. This returns once the service has started.
                client.get_deployment(reported_id, retry_if=waiting.is_restarting)
                continue
            if not isinstance(error, OperationInProgressError):
                raise
            state = client.get_deployment(retry_if=waiting.is_restarting)
            # A release without error codes reports every conflict alike, including those that never end.
            if error.code is not ErrorCode.DEPLOYMENT_IN_PROGRESS and state["state"] in FINAL_STATES:
                break
        if state["id"] != reported_id:
            print(f"waiting for {describe_deployment(state)}", file=sys.stderr, flush=True)
        reported_id = state["id"]
    return request()


def _infer_final_state(initial: DeploymentSchema, current: DeploymentSchema) -> DeploymentSchema:
    """Infer the final state of a deployment that the load balancer no longer reports.

    This is needed for load balancers of earlier releases, which report only their latest deployment.

    Args:
        initial: The state of the deployment when it started.
        current: The state that the load balancer reports now, which belongs to another deployment or to none.
    """
    if current["id"] < initial["id"] or current["from"] is None:
        return {**initial, "state": "failed", "reason": RESTARTED_MESSAGE}
    if current["from"]["version"] >= initial["to"]["version"]:  # The next deployment built on it.
        return {**initial, "state": "done", "replaced": initial["total"]}
    return {
        **initial,
        "state": "rolled-back",
        "reason": f"superseded by deployment {current['id']}; see the log for the reason",
    }


def _update_progress(progress: Progress, bar: TaskID, state: DeploymentSchema) -> None:
    is_rollback = state["state"] in ("rolling-back", "rolled-back", "failed")
    done = state["total"] - state["replaced"] if is_rollback else state["replaced"]
    progress.update(bar, description=_format_title(state), completed=done, total=state["total"])


def _is_pre_deploy_running(state: DeploymentSchema) -> bool:
    return state["state"] == "replacing" and "before" in state and state["before"]["state"] == "running"


def format_pre_deploy_output(state: DeploymentSchema) -> str:
    """Return the output of the pre-deploy command if it failed, for a load balancer of an earlier release,
    which does not stream it. Otherwise return an empty string.
    """
    if "jobs" in state or "before" not in state or state["before"]["state"] != "failed":
        return ""
    return "\n".join(map(make_printable, state["before"]["output"]))


def _format_title(state: DeploymentSchema) -> str:
    target, previous = _format_version(state["to"]), _format_version(state["from"])
    if _is_pre_deploy_running(state):
        return f"running the pre-deploy commands in {target}"
    return {
        "replacing": f"replacing {previous} with {target}",
        "baking": f"monitoring the canaries of {target}",
        "rolling-back": f"rolling back to {previous}",
        "done": f"{target} is deployed",
        "rolled-back": f"rolled back to {previous}",
        "failed": f"neither {target} nor {previous} could be rolled out",
        "idle": f"{target}; nothing was deployed",
    }[state["state"]]


def describe_deployment(state: DeploymentSchema) -> str:
    """Describe the state of a deployment in one line."""
    if state["state"] == "idle":
        return _format_title(state)
    if _is_pre_deploy_running(state):
        return f"deployment {state['id']}: {_format_title(state)}"
    progress = _format_version(state["to"])
    if state["total"]:
        progress = f"{state['replaced']} of {state['total']} replicas have {progress}"
    reason = f": {state['reason']}" if state["reason"] else ""
    delay = f"; waiting until the state can be saved: {state['waiting']}" if "waiting" in state else ""
    return f"deployment {state['id']}: {state['state']}, {progress}{reason}{delay}"


def describe_failure(state: DeploymentSchema, *, is_rollback: bool) -> str:
    """Describe a deployment that has not reached its goal, and say what state it has left the service in.

    Args:
        is_rollback: Whether the deployment was a user's rollback to an earlier version.
    """
    line = describe_deployment(state)
    # After a first or a superseded deployment, `from` does not say which version serves.
    if state["state"] != "rolled-back" or state["from"] is None or state.get("cause") == "superseded":
        return line
    previous = _format_version(state["from"])
    # A deployment that a user has aborted looks like a rollback too, but that rollback has succeeded.
    if is_rollback and state.get("cause") != "manual":
        return f"{line}\nthe rollback has failed, so the service stays at {previous}"
    return (
        f"{line}\nthe deployment has already been rolled back to {previous}; do not run `rollback`, which "
        "would leave that version too"
    )


def describe_rollback(initial: DeploymentSchema, versions: Sequence[KnownVersion]) -> str:
    """Say which version a successful rollback has restored, and whether that has changed the code.

    Args:
        initial: The response to the request for the rollback.
        versions: The versions that `GET /lb/versions` lists.
    """
    restored = initial["from" if is_rolling_or_rolled_back(initial) else "to"]
    replaced = initial["to" if is_rolling_or_rolled_back(initial) else "from"]
    if restored is None:
        return "the service has no version now, because its first deployment was rolled back"
    line = f"the service is back at {_format_version(restored)}"
    numbers = {version["version"] for version in (restored, replaced) if version}
    builds = {
        (version.get("image_id"), version.get("folder"))
        for version in versions
        if version["version"] in numbers
    }
    return f"{line}, whose code replaces that of {_format_version(replaced)}" if len(builds) > 1 else line


def is_rolling_or_rolled_back(state: DeploymentSchema) -> bool:
    """Return whether a deployment is returning, or has returned, to the version that it started from."""
    return state["state"] in ("rolling-back", "rolled-back")


def describe_unversioned_keys(keys: Sequence[str]) -> str:
    """Say which keys a rollback has not restored. `keys` lacks those that were removed from the file."""
    kept = f", so these stay active: {', '.join(keys)}" if keys else ""
    return (
        f"a rollback restores only the keys of a version{kept}; to undo any other change, such as a worker "
        "count, edit the configuration and run `up` or `apply`"
    )


def describe_drift(service: str, fields: Sequence[str], *, is_project: bool = False) -> list[str]:
    """Return the sentences of `advise_on_drift` as lines for a terminal."""
    prefix = f"{service}: " if service else ""
    sentences = advise_on_drift(service, fields, is_project=is_project)
    return [prefix + add_destination(sentence, [service]).replace("`", "") for sentence in sentences]


def _format_version(version: VersionState | None) -> str:
    if version is None:
        return "nothing"
    image = f" ({version['image']})" if version["image"] else ""
    return f"version {version['version']}{image}"
