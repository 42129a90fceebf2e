"""Fixtures for the unit tests that run in virtual time."""

import pytest
from structlog.testing import capture_logs


@pytest.fixture
async def world():
    """Provide a `ControlPlaneRig`, and fail the test if a traceback is logged."""
    # The rig imports the whole platform, which most unit tests do not need.
    from tests.support.control.rig import running_rig

    async with running_rig() as rig:
        yield rig
        assert not rig.logged_exceptions()


@pytest.fixture
def no_tracebacks():
    """Fail the test if a traceback is logged."""
    with capture_logs() as records:
        yield
    assert not [record for record in records if "exc_info" in record]
