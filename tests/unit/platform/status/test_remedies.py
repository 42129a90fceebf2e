"""A remedy fits its failure, or is left out."""

import pytest

from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode
from loadbalancer.platform.status.remedies import find_remedy


@pytest.mark.parametrize(
    ("output", "has_remedy"),
    [
        ("", True),
        ("sqlite3.OperationalError: no such table: posts", False),
        ("OSError: connection refused", True),
    ],
)
def test_exception_in_a_heartbeat_is_not_blamed_on_its_path(output, has_remedy):
    remedy = find_remedy(Reason("heartbeat returned 500", ReasonCode.HEALTH_CHECK_BAD_STATUS), output)

    assert bool(remedy) == has_remedy
    assert ("--heartbeat-path" in remedy) == (not output)


@pytest.mark.parametrize(
    "output",
    [
        "FileNotFoundError: [Errno 2] No such file or directory: 'settings.json'",
        "jinja2.exceptions.TemplateNotFound: index.html",
        "SharedMemoryError: the segment exists",
        "the layout of memory has changed",
        "refresh: token: not found",
        "the disk is fully encrypted",
        "the environment variable MODE is not settable",
    ],
)
def test_part_of_a_word_gets_no_remedy(output):
    assert find_remedy(Reason("exited"), output) == ""


def test_other_quota_is_no_full_disk():
    assert find_remedy(Reason("exited"), "API quota exceeded") == ""


@pytest.mark.wording
@pytest.mark.parametrize(
    ("output", "subject"),
    [
        ("OSError: [Errno 122] Disk quota exceeded", "disk"),
        ("OSError: [Errno 122] Quota exceeded", "disk"),
        ("Error: write ENOSPC", "disk"),
        ('{"errno":-28,"code":"ENOSPC","syscall":"write"}', "disk"),
        ("ENOSPC: System limit for number of file watchers reached\n  code: 'ENOSPC',", "watch"),
        ("OSError: [Errno 28] inotify watch limit reached", "watch"),
        ("OSError: OS file watch limit reached.", "watch"),
        ("Error: getaddrinfo ENOTFOUND db", "database"),
        ("socket.gaierror: [Errno -2] Name or service not known", "database"),
        ("socket.gaierror: [Errno 8] nodename nor servname provided, or not known", "database"),
        ("socket.gaierror: [Errno -2] Name does not resolve", "database"),
        ("socket.gaierror: [Errno -5] No address associated with hostname", "database"),
        ("Error: getaddrinfo EAI_AGAIN db", "database"),
        ("socket.gaierror: [Errno -3] Try again", "database"),
        ("dial tcp: lookup db on 127.0.0.11:53: server misbehaving", "database"),
        ("dial tcp: lookup db on 127.0.0.11:53: no such host", "database"),
        ("java.net.UnknownHostException: db", "database"),
        (r"failed:\nConnection refused", "database"),
        ("io.netty.util.internal.OutOfDirectMemoryError", "--memory"),
        ("java.lang.OutOfMemoryError: Java heap space", "--memory"),
        ("failed to allocate memory (NoMemoryError)", "--memory"),
        ("ModuleNotFoundError: No module named 'pkg_resources'", "setuptools"),
        ("/bin/bash: exec: gunicorn: not found", "program"),
        ("these environment variables are required: KEY", "--env"),
    ],
)
def test_whole_words_get_their_remedy(output, subject):
    assert subject in find_remedy(Reason("exited"), output)
