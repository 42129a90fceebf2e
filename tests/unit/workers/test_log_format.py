"""A proxy process logs in the format of its control plane."""

from unittest import mock

import pytest

from loadbalancer.config.settings import Settings
from loadbalancer.proxy.services.registry import ServiceRegistry
from loadbalancer.util.clock_and_random import new_rng
from loadbalancer.workers import handle, messages
from loadbalancer.workers.handle import ProxyProcessContext, ProxyProcessHandle


async def test_text_for_the_samples_starts_and_ends_with_that_of_the_control_plane(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    context = ProxyProcessContext(ServiceRegistry((), new_rng()), Settings.model_validate({}), "", "", None)
    worker = ProxyProcessHandle(context, 1, lambda: None)
    sent: list[messages.ControlMessage] = []

    async def deploy_application(_reader: object) -> str:
        worker.send_rotations()
        assert messages.LogJsonCommand() not in sent

        monkeypatch.setattr(handle, "is_text_for_samples", lambda: False)
        worker.send_rotations()
        worker.send_rotations()
        return ""

    monkeypatch.setattr(handle, "is_text_for_samples", lambda: True)
    monkeypatch.setattr(worker, "_writer", mock.Mock())
    monkeypatch.setattr(worker, "_send", sent.append)
    monkeypatch.setattr(worker, "_receive_messages", deploy_application)
    await worker._control_process(mock.Mock(wait=mock.AsyncMock(return_value=0)), mock.Mock())

    assert isinstance(sent[0], messages.InitCommand)
    assert sent[0].is_text_for_samples
    assert sent.count(messages.LogJsonCommand()) == 1
