"""Shows the progress of a deployment: a progress bar on a terminal, or otherwise one line per stage."""

import sys
import time
from collections.abc import Callable, Sequence
from typing import Any

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TaskID, TextColumn, TimeElapsedColumn

from loadbalancer.advice import advise_on_drift
from loadbalancer.util.printable import make_printable

POLL_INTERVAL_SECONDS = 0.25

RECONNECT_TIMEOUT_SECONDS = 60.0
"""How long to wait for an unreachable load balancer, which may be restarting."""

RESTARTED_MESSAGE = "the load balancer restarted and kept its existing replicas; deploy again"

FINAL_STATES = ("idle", "done", "rolled-back", "failed")

DeploymentJson = dict[str, Any]
"""The state of a deployment, as returned in the `message` field of `GET /lb/deploy`."""


def follow_deployment(
    initial: DeploymentJson,
    poll: Callable[[], DeploymentJson],
    unavailable_error: type[Exception],
    print_jobs: Callable[[Sequence[str]], None] = lambda ids: None,
) -> DeploymentJson:
    """Show the progress of a deployment until it finishes, and return its final state.

    Args:
        initial: The initial state of the deployment.
        poll: Fetches the current state.
        unavailable_error: The exception that `poll` raises if the load balancer is unreachable.
        print_jobs: Prints the new output of the pre-deploy commands with the given job IDs.

    Raises:
        Exception: The load balancer was unreachable for `RECONNECT_TIMEOUT_SECONDS`.
    """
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
        state, shown = initial, ("", False)
        while True:
            _update_progress(progress, bar, state)
            print_jobs(job_ids := state.get("jobs", ()))
            if state["state"] in FINAL_STATES:
                return state
            line = (state["state"] + state.get("waiting", ""), _is_pre_deploy_running(state))
            if not console.is_terminal and line != shown and not (job_ids and line[1]):
                print(describe_deployment(state), file=sys.stderr, flush=True)
            shown = line
            time.sleep(POLL_INTERVAL_SECONDS)
            state = poll_with_retry(poll, unavailable_error)
            if state["id"] != initial["id"] and "outcome" not in state:
                state = _infer_final_state(initial, state)


def start_when_idle(
    request: Callable[[], DeploymentJson],
    poll: Callable[[], DeploymentJson],
    unavailable_error: type[Exception],
    conflict_error: type[Exception],
) -> DeploymentJson:
    """Start a deployment as soon as no other is in progress, and return its initial state.

    Args:
        request: Requests the deployment.
        poll: Fetches the state of the latest deployment.
        unavailable_error: The exception that `poll` raises if the load balancer is unreachable.
        conflict_error: The exception that `request` raises if another deployment is in progress.
    """
    reported_id = None
    while True:
        try:
            return request()
        except conflict_error:
            state = poll_with_retry(poll, unavailable_error)
            if state["id"] != reported_id:
                print(f"waiting for {describe_deployment(state)}", file=sys.stderr, flush=True)
            reported_id = state["id"]
            time.sleep(POLL_INTERVAL_SECONDS)


def _infer_final_state(initial: DeploymentJson, current: DeploymentJson) -> DeploymentJson:
    """Infer the final state of a deployment that the load balancer no longer reports.

    This is needed for load balancers of earlier releases, which report only their latest deployment.

    Args:
        initial: The state of the deployment when it started.
        current: The state that the load balancer reports now, which belongs to another deployment or to none.
    """
    if current["id"] < initial["id"]:
        return {**initial, "state": "failed", "reason": RESTARTED_MESSAGE}
    if current["from"]["version"] >= initial["to"]["version"]:  # The next deployment built on it.
        return {**initial, "state": "done", "replaced": initial["total"]}
    return {
        **initial,
        "state": "rolled-back",
        "reason": f"superseded by deployment {current['id']}; see the log for the reason",
    }


def poll_with_retry(
    poll: Callable[[], DeploymentJson], *unavailable_errors: type[Exception]
) -> DeploymentJson:
    """Return the result of `poll`, waiting for a load balancer that is restarting."""
    deadline = time.monotonic() + RECONNECT_TIMEOUT_SECONDS
    while True:
        try:
            return poll()
        except unavailable_errors:
            if time.monotonic() > deadline:
                raise
            time.sleep(POLL_INTERVAL_SECONDS)


def _update_progress(progress: Progress, bar: TaskID, state: DeploymentJson) -> None:
    is_rollback = state["state"] in ("rolling-back", "rolled-back", "failed")
    done = state["total"] - state["replaced"] if is_rollback else state["replaced"]
    progress.update(bar, description=_format_title(state), completed=done, total=state["total"])


def _is_pre_deploy_running(state: DeploymentJson) -> bool:
    return bool(state["state"] == "replacing" and state.get("before", {}).get("state") == "running")


def format_pre_deploy_output(state: DeploymentJson) -> str:
    """Return the output of the pre-deploy command if it failed, for a load balancer of an earlier release,
    which does not stream it. Otherwise return an empty string.
    """
    pre_deploy = state.get("before", {})
    if "jobs" in state:
        return ""
    return "\n".join(map(make_printable, pre_deploy["output"])) if pre_deploy.get("state") == "failed" else ""


def _format_title(state: DeploymentJson) -> str:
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


def describe_deployment(state: DeploymentJson) -> str:
    """Describe the state of a deployment in one line."""
    if state["state"] == "idle":
        return _format_title(state)
    if _is_pre_deploy_running(state):
        return f"deployment {state['id']}: {_format_title(state)}"
    progress = _format_version(state["to"])
    if state["total"]:
        progress = f"{state['replaced']} of {state['total']} replicas have {progress}"
    reason = f": {state['reason']}" if state["reason"] else ""
    waiting = f"; waiting until the state can be saved: {state['waiting']}" if "waiting" in state else ""
    return f"deployment {state['id']}: {state['state']}, {progress}{reason}{waiting}"


def describe_failure(state: DeploymentJson, *, is_rollback: bool) -> str:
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


def describe_rollback(initial: DeploymentJson, versions: Sequence[dict[str, Any]]) -> str:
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


def is_rolling_or_rolled_back(state: DeploymentJson) -> bool:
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
    return [prefix + sentence.replace("`", "") for sentence in sentences]


def _format_version(version: dict[str, Any] | None) -> str:
    if version is None:
        return "nothing"
    image = f" ({version['image']})" if version["image"] else ""
    return f"version {version['version']}{image}"
