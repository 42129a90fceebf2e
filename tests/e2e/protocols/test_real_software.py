"""Real clients and servers, whose messages are not always the tidy ones that a test would write."""

import asyncio
import shutil
import subprocess
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest
from websockets.asyncio.client import connect

from loadbalancer.api.log_codes import LogCode
from tests.support.harness import PYTHON, REPLICA_PROGRAMS, WAIT_TIMEOUT, LoadBalancer, quote_path

APACHE_CONFIG = """
LoadModule mpm_event_module /usr/lib/apache2/modules/mod_mpm_event.so
LoadModule authz_core_module /usr/lib/apache2/modules/mod_authz_core.so
LoadModule dav_module /usr/lib/apache2/modules/mod_dav.so
LoadModule dav_fs_module /usr/lib/apache2/modules/mod_dav_fs.so
ServerName localhost
Listen 127.0.0.1:${PORT}
User nobody
Group nogroup
PidFile apache.pid
ErrorLog error.log
DavLockDB locks
DocumentRoot files
<Location />
  Dav On
</Location>
"""

GRPC_METADATA = (("retry-after", "3"), ("x-request-id", "7"), ("location", "/b"), ("x-hint", "see: "))


@pytest.mark.skipif(
    not (shutil.which("litmus") and shutil.which("apache2")), reason="litmus or Apache is not installed"
)
def test_litmus_passes_on_a_webdav_server(tmp_path):
    # Apache does not stay root, and other users cannot enter `tmp_path`.
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        home = Path(folder)
        (home / "files").mkdir()
        (home / "apache.conf").write_text(APACHE_CONFIG)
        for path in (home, home / "files"):
            path.chmod(0o777)

        command = f"apache2 -d {quote_path(home)} -f apache.conf -DFOREGROUND"
        with LoadBalancer("--command", command, replicas=1) as lb:
            result = subprocess.run(
                ["litmus", f"http://127.0.0.1:{lb.port}/"],
                cwd=tmp_path,
                capture_output=True,
                errors="replace",
            )

    assert result.returncode == 0, result.stdout
    assert result.stdout.count(" 0 failed.") == 5, result.stdout


def refuse_call(message, context):
    context.set_trailing_metadata(GRPC_METADATA)
    if message == b"late":
        yield b"a first message"
    context.abort(grpc.StatusCode.NOT_FOUND, "no such user: ")


@pytest.mark.parametrize("message", [b"at once", b"late"])
def test_grpcio_error_arrives_with_its_code_and_metadata(tmp_path, message):
    handlers = {"Find": grpc.unary_stream_rpc_method_handler(refuse_call)}
    server = grpc.server(
        ThreadPoolExecutor(1), [grpc.method_handlers_generic_handler("test.Users", handlers)]
    )
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()

    config = tmp_path / "lb.toml"
    config.write_text(f'upstream = "http://127.0.0.1:{port}"\nupstream-protocol = "h2c"\n')
    try:
        with (
            LoadBalancer("--config", str(config), replicas=None) as lb,
            grpc.insecure_channel(f"127.0.0.1:{lb.port}") as channel,
        ):
            lb.wait_for(LogCode.REPLICA_UP)
            call = channel.unary_stream("/test.Users/Find")(message, WAIT_TIMEOUT, [("x-name", "ann ")])
            with pytest.raises(grpc.RpcError):
                list(call)
    finally:
        server.stop(None).wait(WAIT_TIMEOUT)

    assert (call.code(), call.details()) == (grpc.StatusCode.NOT_FOUND, "no such user:")
    assert {(name, value.strip()) for name, value in GRPC_METADATA} <= set(call.trailing_metadata())


@pytest.mark.parametrize("parser", ["h11", "httptools"])
async def test_uvicorn_upgrades_a_handshake_with_te_trailers(tmp_path, parser):
    apps = quote_path(REPLICA_PROGRAMS / "servers")
    command = f"{PYTHON} -m uvicorn --port $PORT --http {parser} --app-dir {apps} asgi_app:application"

    with LoadBalancer("--command", command, "--env", f"JOURNAL={tmp_path}", replicas=1) as lb:
        url = f"ws://127.0.0.1:{lb.port}/"
        async with (
            asyncio.timeout(WAIT_TIMEOUT),
            connect(url, additional_headers={"TE": "trailers"}) as socket,
        ):
            assert await socket.recv() == "te: trailers"
