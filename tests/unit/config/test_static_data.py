"""The warning about a directory of `static` that holds data."""

import pytest

from loadbalancer.config.loader.sources import load_configuration
from loadbalancer.config.static_data import check_static_data


@pytest.mark.parametrize(
    ("directory", "is_data"),
    [("media", True), ("./media/", True), ("media/avatars", True), ("mediafiles", False), (".", False)],
)
def test_a_directory_in_a_persistent_path(directory, is_data):
    assert any(check_static_data([directory], ["db.sqlite3", "media/"], [])) is is_data


@pytest.mark.parametrize(
    ("directory", "is_data"),
    [
        *[(directory, True) for directory in ("media", "media/a", "/app/media", "/app/media/a", "app/media")],
        *[(directory, False) for directory in ("static", "static/media", "/media", "/app", ".")],
    ],
)
def test_a_directory_in_a_volume(directory, is_data):
    assert any(check_static_data([directory], [], ["uploads:/app/media"])) is is_data


def test_the_loader_points_to_the_recipe():
    notices = []
    shop = {"image": "shop", "static": {"/media": "media"}, "volume": "uploads:/app/media"}
    load_configuration({}, None, {}, notices, {"backend": "docker", "service": {"shop": shop}})
    assert [notice for notice in notices if "data.md#serve-uploads" in notice and "uploads;" in notice]


def test_the_volumes_of_a_compose_service_count():
    notices = []
    template = {"image": "shop", "image_id": f"sha256:{'0' * 64}", "volumes": ["uploads:/app/media"]}
    shop = {"container-template": template, "static": "media"}
    load_configuration({}, None, {}, notices, {"backend": "docker", "service": {"shop": shop}})
    assert [notice for notice in notices if "data.md#serve-uploads" in notice]
