"""A program that builds or extends the `Service` of release 1.5.0 keeps working."""

from dataclasses import replace

import pytest

from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.fleet.model.options import FleetOptions
from loadbalancer.platform.service.deprecated import Service
from loadbalancer.platform.state.reconfiguration import request_options
from tests.support.fleet.fakes import FakeBackend, FakeEventRecorder, make_options, make_snapshot

CONFIG = make_options(FleetOptions(make_snapshot, ServiceSpec(image="one"), replicas=1))


@pytest.mark.virtual_time
async def test_service_calls_the_methods_of_a_subclass():
    images = []

    class RecordingService(Service):
        async def configure(self, options, request):
            images.append(options.spec.image)
            await super().configure(options, request)

    # Only the second start finds a saved state, to which it applies the configuration.
    backend = FakeBackend()
    for _ in range(2):
        service = RecordingService(backend, backend, FakeEventRecorder(), options=CONFIG)
        await service.open()
        await service.close()

    assert images == ["one"]


@pytest.mark.virtual_time
async def test_old_names_keep_their_meaning():
    backend = FakeBackend()
    service = Service(backend, backend, FakeEventRecorder(), CONFIG)
    edited = CONFIG.with_spec(ServiceSpec(image="two"))

    with pytest.deprecated_call() as warnings:
        await service.open(new_options=edited, request=request_options(options=edited))
        assert service.options.spec.image == "two"
        assert service.options.settings is service.effective_config.options
        assert service.config is service.rollouts.switch.config is service.stored_config
    await service.close()

    assert {warning.filename for warning in warnings} == {__file__}


def test_replace_takes_the_old_name_of_a_field():
    options = CONFIG.options.model_copy(update={"keep_versions": 7})
    with pytest.deprecated_call():
        assert replace(CONFIG, settings=options).options is options
