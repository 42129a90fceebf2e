"""Whether a Compose `up` may recover the transaction of another one."""

import subprocess

from loadbalancer.cli.compose.steps.transaction import ClientProcess


def test_only_a_dead_or_old_client_has_abandoned_its_transaction() -> None:
    current = ClientProcess.get_current()
    with subprocess.Popen(["true"]) as process:
        dead = current.model_copy(update={"pid": process.pid})
    remote = dead.model_copy(update={"host": "teammate.test"})
    assert current.may_be_running()
    assert not dead.may_be_running()
    assert remote.may_be_running()
    assert not remote.model_copy(update={"started_at": 0}).may_be_running()
