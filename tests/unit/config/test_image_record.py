"""Versions compare their images by content."""

import pytest

from loadbalancer.config.image_record import ImageOrigin, ImageRecord
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.platform.state.config_merge import inherit_commit

UNRESOLVED = ServiceVersion(spec=ServiceSpec(image="shop"))


@pytest.mark.parametrize(
    ("old", "new", "is_same"),
    [
        (ImageRecord("a", "content"), ImageRecord("b", "content"), True),
        (ImageRecord("a", "content"), ImageRecord("b", "other"), False),
        (ImageRecord("a"), ImageRecord("a", "content"), True),
        (ImageRecord("a"), ImageRecord("b"), False),
    ],
)
def test_only_the_same_content_inherits_a_commit(old: ImageRecord, new: ImageRecord, is_same: bool) -> None:
    base = UNRESOLVED.with_image(old).model_copy(update={"commit": "1a2b3c"})
    assert (inherit_commit(UNRESOLVED.with_image(new), base).commit == "1a2b3c") is is_same


def test_label_keeps_the_record() -> None:
    version = UNRESOLVED.with_image(ImageRecord("a", "content", ImageOrigin.UPLOADED))
    assert ServiceVersion.from_label(version.to_label(), {}) == version


def test_version_of_an_earlier_release_has_only_the_id() -> None:
    assert ServiceVersion.model_validate_json('{"image_id": "a"}').image_record == ImageRecord("a")
