"""Which directories of `static` hold data."""

import pytest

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
