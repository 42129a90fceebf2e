"""Which image may take over the anonymous volumes of one of several replicas."""

from loadbalancer.backends.docker.volumes.anonymous import VolumeMarker
from loadbalancer.config.image_record import ImageRecord


def test_a_marker_accepts_another_build_of_the_same_content() -> None:
    marker = VolumeMarker(image="first", image_content="content")
    assert marker.accepts(ImageRecord("second", "content"))
    assert not marker.accepts(ImageRecord("second", "other content"))


def test_a_marker_without_a_digest_accepts_only_its_image() -> None:
    marker = VolumeMarker(image="first")
    assert marker.accepts(ImageRecord("first", "content"))
    assert not marker.accepts(ImageRecord("second"))
