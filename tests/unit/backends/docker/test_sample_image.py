"""Which image the sample runs if several clones share an engine."""

from unittest.mock import AsyncMock

import pytest

from loadbalancer.backends.docker.compose_labels import LABEL_PROJECT
from loadbalancer.backends.docker.images import sample
from loadbalancer.config.service_spec import ServiceSpec

SHARED, OWN = "loadbalancer-server:latest", "loadbalancer-server:mine"
FROM_COMPOSE = {"Config": {"Labels": {LABEL_PROJECT: "other"}}}
WITHOUT_BUILDKIT = {"Config": {"Labels": {"com.docker.compose.image.builder": "classic"}}}


@pytest.mark.parametrize(
    ("variable", "configured", "details", "expected"),
    [
        pytest.param(OWN, SHARED, FROM_COMPOSE, OWN, id="built by another clone"),
        pytest.param(OWN, SHARED, WITHOUT_BUILDKIT, OWN, id="built by another clone without BuildKit"),
        pytest.param(OWN, SHARED, None, OWN, id="removed"),
        pytest.param(OWN, SHARED, {"Config": {"Labels": None}}, SHARED, id="built by a script"),
        pytest.param(OWN, "shop:latest", FROM_COMPOSE, "shop:latest", id="an application"),
        pytest.param("", SHARED, FROM_COMPOSE, SHARED, id="another Compose file"),
    ],
)
async def test_selected_image(monkeypatch, variable, configured, details, expected):
    monkeypatch.setenv(sample.PROJECT_IMAGE_VARIABLE, variable)
    monkeypatch.setattr(sample, "inspect_image", AsyncMock(return_value=details))

    selected = await sample.select_project_image(None, ServiceSpec(image=configured))

    assert selected.image == expected
