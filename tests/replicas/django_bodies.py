"""A Django application for gunicorn that receives and sends large bodies."""

import zlib
from typing import Any

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import JsonResponse, StreamingHttpResponse
from django.urls import path

settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], DATA_UPLOAD_MAX_MEMORY_SIZE=None)

started: list[str] = []
"""The query strings of the uploads that have reached their view."""


def upload(request: Any) -> Any:
    started.append(request.META["QUERY_STRING"])
    return JsonResponse([len(request.body), zlib.crc32(request.body)], safe=False)


def download(request: Any) -> Any:
    return StreamingHttpResponse(bytes([number]) * 1_000_000 for number in range(int(request.GET["mb"])))


def list_started(request: Any) -> Any:
    return JsonResponse(started, safe=False)


urlpatterns = [
    path("upload", upload),
    path("download", download),
    path("started", list_started),
    path("heartbeat", list_started),
]
application = get_wsgi_application()
