"""Recognizes the requests and responses that buffering would harm. No I/O."""

from loadbalancer.proxy.message.raw_head import get_header
from loadbalancer.proxy.message.request import ProxyRequest
from loadbalancer.proxy.message.response import ResponseHead

RESUMABLE_UPLOAD_TYPES = (b"application/offset+octet-stream", b"application/partial-upload")
"""The media types of tus, and of the IETF's "Resumable Uploads for HTTP"."""


def is_live_response(head: ResponseHead) -> bool:
    """Return whether a replica should be held back while the client is behind. If a live stream were read
    ahead, a slow client would get ever older data.
    """
    if head.info.is_streaming or _get_media_type(head.outgoing) == b"multipart/x-mixed-replace":
        return True
    return get_header(head.outgoing, b"x-accel-buffering").strip().lower() == b"no"


def is_resumable_upload(request: ProxyRequest) -> bool:
    """Return whether the application wants the received part of the body even if the rest never arrives."""
    # The IETF's first request has the type of the file, so only this header marks it.
    if get_header(request.head, b"upload-complete"):
        return True
    return _get_media_type(request.head) in RESUMABLE_UPLOAD_TYPES


def _get_media_type(head: bytes) -> bytes:
    return get_header(head, b"content-type").partition(b";")[0].strip().lower()
