"""curl gets the status of an upload over HTTP/2 that is refused before its end."""

import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import trustme

from tests.support.fuzzing import FUZZ_FACTOR
from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, replica_command

pytestmark = pytest.mark.skipif(shutil.which("curl") is None, reason="needs curl")

REJECTION = b"HTTP/1.1 401 Unauthorized\r\nContent-Length: 2\r\n\r\nno"
SIZES = (60_000, 300_000, 1_000_000, 30_000_000)


@pytest.fixture(scope="module")
def lb(lane: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LoadBalancer]:
    both = tmp_path_factory.mktemp("tls") / "both.pem"
    trustme.CA().issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(both)
    with LoadBalancer(
        *(
            "--lane",
            lane,
            "--command",
            replica_command("scripted"),
            "--tls-cert",
            str(both),
            "--tls-key",
            str(both),
        ),
        *("--private", "/internal", "--hsts", "60", "--max-body", str(SIZES[-1])),
        replicas=1,
    ) as running:
        yield running


@pytest.mark.parametrize(
    ("path", "size", "status"),
    [
        *(("/x", size, "401") for size in SIZES),
        *(("/internal", size, "404") for size in SIZES),
        ("/x", SIZES[-1] + 1, "413"),
    ],
)
def test_curl_gets_the_status(lb: LoadBalancer, tmp_path: Path, path: str, size: int, status: str) -> None:
    with (tmp_path / "upload").open("wb") as file:
        file.truncate(size)
    curl = [
        *("curl", "-sSk", "--noproxy", "*", "--http2", "-o", "/dev/null"),
        *("-w", "%{http_version} %{http_code}", f"https://127.0.0.1:{lb.port}{path}"),
        *("-H", f"X-Say: {REJECTION.hex()}", "-H", "X-When: at-once"),
    ]
    for upload_options in [("-T", file.name), ("--data-binary", f"@{file.name}")] * FUZZ_FACTOR:
        result = subprocess.run(
            [*curl, *upload_options], capture_output=True, text=True, timeout=WAIT_TIMEOUT
        )
        assert (result.stdout, result.stderr) == (f"2 {status}", "")


def test_curl_gets_complete_chunked_early_response(lb: LoadBalancer, tmp_path: Path) -> None:
    refusal = b"HTTP/1.1 401 Unauthorized\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nno\r\n0\r\n\r\n"
    (tmp_path / "upload").write_bytes(bytes(5_000_000))
    curl = ["curl", "-sSk", "--noproxy", "*", "--http2", "-T", str(tmp_path / "upload")]
    curl += ["-H", f"X-Say: {refusal.hex()}", "-H", "X-When: at-once", f"https://127.0.0.1:{lb.port}/x"]
    for _ in range(5 * FUZZ_FACTOR):
        result = subprocess.run(curl, capture_output=True, text=True, timeout=WAIT_TIMEOUT)
        assert (result.stdout, result.stderr) == ("no", "")


@pytest.mark.parametrize("version", ["--http1.1", "--http2"])
@pytest.mark.parametrize("path", ["/internal", "/rep", "/lb/nothing"])
def test_local_responses_have_hsts(lb: LoadBalancer, version: str, path: str) -> None:
    curl = ["curl", "-sSki", "--noproxy", "*", version, f"https://127.0.0.1:{lb.port}{path}"]
    assert b"strict-transport-security: max-age=60\r\n" in subprocess.check_output(curl, timeout=WAIT_TIMEOUT)
