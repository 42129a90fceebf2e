"""Deployment records for tests of the rollout state machine."""

from datetime import UTC, datetime
from typing import Any

from loadbalancer.platform.deploy.rollout import RolloutStateMachine
from loadbalancer.platform.state.deployment import Deployment, DeploymentStage, RollbackCause


def make_deployment(
    old: int, new: int, stage: DeploymentStage = DeploymentStage.REPLACING, **fields: Any
) -> Deployment:
    return Deployment(id=1, stage=stage, since=datetime(2026, 1, 1, tzinfo=UTC), old=old, new=new, **fields)


def save_progress(machine: RolloutStateMachine) -> Deployment:
    """Return the record that the deployer would save for the machine's progress."""
    progress = {"stage": machine.stage, "reason": machine.reason, "cause": machine.cause}
    return machine.rollout.model_copy(update=progress)


def roll_back_manually(machine: RolloutStateMachine, reason: str = "asked") -> RolloutStateMachine:
    """Return the machine that takes over when a user's rollback has changed the record."""
    changes = {"stage": DeploymentStage.ROLLING_BACK, "reason": reason, "cause": RollbackCause.MANUAL}
    return RolloutStateMachine(machine.rollout.model_copy(update=changes))
