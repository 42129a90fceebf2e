"""`--members-path`: each replica receives the list of all replicas."""

import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.harness import LoadBalancer, eventually, replica_command, request

OPTIONS = (
    "--command",
    replica_command("member"),
    "--members-path",
    "/cluster/members",
    "--drain-timeout",
    "1",
)


@pytest.fixture(scope="module")
def lb() -> Iterator[LoadBalancer]:
    with LoadBalancer(*OPTIONS, replicas=2) as running:
        yield running


def get_received_lists(lb: LoadBalancer, hostname: str) -> list[dict[str, Any]]:
    port = int(lb.state()[hostname]["address"].rpartition(":")[2])
    lists: list[dict[str, Any]] = request(port, "GET", "/told").json
    return lists


def has_members(lb: LoadBalancer, hostname: str, expected: dict[str, str]) -> bool:
    """Whether the last list that a replica received has these members in these states."""
    last = get_received_lists(lb, hostname)[-1]
    assert last["you"] == hostname
    return {member["hostname"]: member["state"] for member in last["members"]} == expected


def test_replicas_receive_membership_changes() -> None:
    with LoadBalancer(*OPTIONS, replicas=2) as lb:
        both = {"Server-1": "up", "Server-2": "up"}
        for hostname in both:
            eventually(lambda name=hostname: has_members(lb, name, both), f"{hostname} knows both")  # type: ignore[misc]
        before = get_received_lists(lb, "Server-1")
        # A starting replica gets the list too. This one becomes ready only after it has received a list.
        assert next(member["state"] for member in before[0]["members"] if member["number"] == 1) == "starting"

        assert request(lb.port, "PUT", "/cluster/members", {}).status == 404  # Clients cannot reach it.
        assert request(lb.port, "GET", "/cluster/other").status == 404

        lb.call("POST", "/add", {"n": 1, "hostnames": ["Server-3"]})
        eventually(lambda: has_members(lb, "Server-1", {**both, "Server-3": "up"}), "Server-1 knows Server-3")
        lb.call("DELETE", "/rm", {"n": 1, "hostnames": ["Server-2"]})
        rest = {"Server-1": "up", "Server-3": "up"}
        eventually(lambda: has_members(lb, "Server-1", rest), "Server-1 knows that Server-2 has left")
        versions = [member["version"] for member in get_received_lists(lb, "Server-1")]
        assert versions == sorted(versions), "one may come twice, if its acknowledgement came too late"
        assert len(set(versions)) > 2


def test_restarted_replica_has_new_incarnation(lb: LoadBalancer) -> None:

    def entry() -> dict[str, Any]:
        members = get_received_lists(lb, "Server-1")[-1]["members"]
        found: dict[str, Any] = next(member for member in members if member["hostname"] == "Server-2")
        return found

    eventually(lambda: bool(entry()["state"] == "up"), "Server-1 knows Server-2")
    before = entry()
    os.kill(lb.pid("Server-2"), signal.SIGKILL)

    def knows_next_incarnation() -> bool:
        member = entry()  # Both fields must come from the same list.
        return bool(member["state"] == "up" and member["incarnation"] != before["incarnation"])

    eventually(knows_next_incarnation, "Server-1 knows the next incarnation")
    assert entry()["number"] == before["number"]
    assert entry()["address"] == lb.state()["Server-2"]["address"]


def test_deployment_lists_old_and_new_instances(lb: LoadBalancer) -> None:
    assert lb.call("POST", "/lb/deploy", {"bake": 0.1}).status == 202
    eventually(
        lambda: lb.call("GET", "/lb/deploy").json["message"]["state"] == "done",
        "the deployment is done",
    )
    lists = get_received_lists(lb, "Server-1")
    eventually(
        lambda: has_members(lb, "Server-1", {"Server-1": "up", "Server-2": "up"}), "only the new are left"
    )
    states = [sorted(member["state"] for member in one["members"]) for one in lists]
    assert any(len(one) > 2 for one in states)


def test_without_the_option_replicas_have_no_token() -> None:
    with LoadBalancer("--command", replica_command("odd"), replicas=1) as lb:
        assert b"FLEET_TOKEN=" not in Path(f"/proc/{lb.pid('Server-1')}/environ").read_bytes()
