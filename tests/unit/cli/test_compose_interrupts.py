"""What Ctrl-C does to the containers that a Compose `up` is replacing."""

import signal

import pytest

from loadbalancer.cli.client import containers as connection
from loadbalancer.cli.compose.reading.choices import Choices, ComposeOptions
from loadbalancer.cli.compose.reading.project import ComposeProject
from loadbalancer.cli.compose.steps import removal, transaction
from loadbalancer.cli.compose.steps.transaction import Transaction, UndoRecord, UpInterruptedError
from loadbalancer.cli.errors import DetachedError

PENDING = f"shop-web-1{connection.PENDING_SUFFIX}"


class Engine:
    """Knows which containers exist, and whether each one runs."""

    def __init__(self) -> None:
        self.containers = {"old": True}
        self.is_impatient = False
        """Whether the user presses Ctrl-C again during each command."""

    def run(self, command: str, *arguments: str) -> str:
        if self.is_impatient:
            signal.raise_signal(signal.SIGINT)
        for name in self.containers.keys() & set(arguments):
            if command == "rm":
                del self.containers[name]
            else:
                self.containers[name] = command in ("start", "restart")
        return " ".join(self.containers)


@pytest.fixture
def engine(monkeypatch: pytest.MonkeyPatch) -> Engine:
    made = Engine()
    monkeypatch.setattr(transaction, "run_docker", made.run)
    monkeypatch.setattr(connection, "wait_until_ready", lambda url: None)
    monkeypatch.setattr(removal, "list_replicas", lambda fleet: ["replica"])
    return made


def replace_until(error: BaseException, engine: Engine, *, is_takeover: bool) -> None:
    record = UndoRecord(
        name="shop-web-1",
        fleet="shop-web",
        replaced=["old"],
        running=["old"],
        is_takeover=is_takeover,
        replicas=[],
        workers=[],
        proxies=[],
    )
    replacement = Transaction(ComposeProject(ComposeOptions(), {"name": "shop"}, Choices()), record)
    with transaction.interrupt_on_signals(), replacement:
        engine.containers[PENDING] = False
        replacement.switch()
        engine.containers["replica"] = True
        engine.is_impatient = True
        raise error


@pytest.mark.parametrize("error", [KeyboardInterrupt(), DetachedError("interrupted")])
def test_an_interrupted_takeover_restores_the_old_container(error: BaseException, engine: Engine) -> None:
    with pytest.raises(UpInterruptedError):
        replace_until(error, engine, is_takeover=True)
    assert engine.containers == {"old": True}


def test_an_interrupted_upgrade_leaves_the_replicas_to_the_old_load_balancer(engine: Engine) -> None:
    with pytest.raises(UpInterruptedError, match="rollback"):
        replace_until(DetachedError("interrupted"), engine, is_takeover=False)
    assert engine.containers == {"old": True, "replica": True}


@pytest.mark.parametrize(
    ("error", "runs"), [(KeyboardInterrupt(), True), (DetachedError("continues"), False)]
)
def test_a_worker_runs_again_unless_its_deployment_continues(
    error: BaseException, runs: bool, engine: Engine
) -> None:
    old = {"Id": "old", "State": {"Running": True}}
    with pytest.raises(type(error)), transaction.removing_on_success([old]):
        raise error
    assert engine.containers == {"old": runs}
