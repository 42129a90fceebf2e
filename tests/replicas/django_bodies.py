"""A Django application for gunicorn that receives and sends large bodies."""

import os
import subprocess
import zlib
from typing import Any

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse, JsonResponse, StreamingHttpResponse
from django.urls import path

settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], DATA_UPLOAD_MAX_MEMORY_SIZE=None)

started: list[str] = []
"""The query strings of the uploads that have reached their view."""


def upload(request: Any) -> Any:
    started.append(request.META["QUERY_STRING"])
    return JsonResponse([len(request.body), zlib.crc32(request.body)], safe=False)


def download(request: Any) -> Any:
    return StreamingHttpResponse(bytes([number]) * 1_000_000 for number in range(int(request.GET["mb"])))


def serve_git(request: Any, location: str) -> Any:
    """Serve the repository at an absolute path with Git's CGI program."""
    env = {name: value for name, value in request.META.items() if isinstance(value, str)}
    env |= {"PATH_TRANSLATED": f"/{location}", "GIT_HTTP_EXPORT_ALL": "1", "REMOTE_USER": "test"}
    output = subprocess.check_output(["git", "http-backend"], input=request.body, env=os.environ | env)
    head, _, body = output.partition(b"\r\n\r\n")
    return HttpResponse(body, headers=dict(line.split(": ", 1) for line in head.decode().splitlines()))


def list_started(request: Any) -> Any:
    return JsonResponse(started, safe=False)


urlpatterns = [
    path("upload", upload),
    path("git/<path:location>", serve_git),
    path("download", download),
    path("started", list_started),
    path("heartbeat", list_started),
]
application = get_wsgi_application()
