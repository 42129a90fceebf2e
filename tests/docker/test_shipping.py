"""`deploy --push` and `deploy --build`.

One engine plays both machines: the `docker` of these tests removes an image once it has saved it. So the
load balancer finds the base image there, and nothing else of what is sent.
"""

import asyncio
import gzip
import io
import json
import os
import random
import re
import shutil
import tarfile
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median, quantiles

import pytest

from analysis.harness.docker_cli import docker
from loadbalancer.api.defaults import UNNAMED_IMAGE_REPOSITORY
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.artifacts.image import ImageLayer, ImageUpload, ImageUploadResult
from loadbalancer.artifacts.uploads import CorruptedUploadError, UploadStore, compress_chunk, compute_blob
from loadbalancer.backends.docker import client as engine
from loadbalancer.backends.docker.backend import DockerBackend
from loadbalancer.backends.docker.images import loader as image_loader
from loadbalancer.cli.client import upload, waiting
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.errors import BackendError, BadRequestError
from loadbalancer.fleet.model.backend import resolve_version
from tests.support.assertions import raises_code
from tests.support.deployments import assert_succeeds, url_of, versions, write_random_file
from tests.support.docker.balancer import DockerBalancer
from tests.support.election import extend_election_timeouts
from tests.support.faulty_proxy import FaultyProxy
from tests.support.folders import write_files
from tests.support.harness import CommandResult, eventually, free_port, loadbalancer
from tests.support.load import background_load

BASE_IMAGE = os.environ.get("BASE_IMAGE", "python:3.15-slim")

FILE_SERVER_OPTIONS = (
    "--image",
    BASE_IMAGE,
    "--command",
    "python -m http.server -d /srv 5000",
    "--stop-timeout",
    "0",
)

DOCKER_WRAPPER = f"""#!/bin/sh
{shutil.which("docker")} "$@" || exit
[ "$1" != save ] || {shutil.which("docker")} rmi --force "$2" >&2
"""


@pytest.fixture(autouse=True)
def _without_remains(fleet: str) -> Iterator[None]:
    yield
    for pattern in (fleet, f"{UNNAMED_IMAGE_REPOSITORY}:{fleet}-*"):
        if found := list_image_tags(pattern):
            docker("rmi", "--force", *found)


def list_image_tags(pattern: str) -> list[str]:
    return docker("images", "--format", "{{.Repository}}:{{.Tag}}", pattern).split()


@pytest.fixture
def site(tmp_path: Path, fleet: str, monkeypatch: pytest.MonkeyPatch) -> Path:
    write_files(tmp_path, {"bin/docker": DOCKER_WRAPPER}).joinpath("bin/docker").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{os.environ['PATH']}")
    # The wrapper and this line make one engine behave like two.
    monkeypatch.setattr(upload, "_reuse_image", lambda *args: None)
    steps = f"FROM {BASE_IMAGE}\nCOPY noise fleet /srv/\nCOPY home /srv/\n"
    return write_files(tmp_path / "site", {"Dockerfile": steps, "fleet": fleet, "noise": "", "home": "1"})


def deploy(url: str, *args: str) -> CommandResult:
    return loadbalancer("deploy", "--url", url, "--bake", "0", *args)


@pytest.mark.wording
def test_push_survives_unreliable_network_and_sends_only_new_layers(
    fleet: str, site: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(waiting, "MAX_BACKOFF_SECONDS", 0.05)
    data, cuts = write_random_file(site, 4_000_000), random.Random(2).sample(range(1000, 3_000_000), 20)
    with DockerBalancer(fleet, *FILE_SERVER_OPTIONS, replicas=1) as lb:
        docker("build", "--tag", f"{fleet}:1", str(site))
        token = ("--token", lb.admin_token)  # A command does not send it through a proxy by itself.
        with FaultyProxy(lb.port, cuts, [3_500_000], [b"POST /lb/images"]).running() as line:
            assert re.search(r"\b2 of \d", assert_succeeds(deploy(line.url, f"{fleet}:1", "--push", *token)))
        assert (line.cuts, line.flips, line.unanswered) == ([], [], [])
        assert lb.call("GET", "/noise").body == data

        write_files(site, {"Dockerfile": f"FROM {fleet}:1\nCOPY home /srv/\n", "home": "2"})
        with FaultyProxy(lb.port).running() as line:
            assert re.search(r"\b1 of \d", assert_succeeds(deploy(line.url, "--build", str(site), *token)))
        print(f"{line.sent} bytes have travelled")
        assert line.sent < 100_000
        assert lb.call("GET", "/home").body == b"2"
        built, *earlier = [version_info["image"] for version_info in versions(lb)]
        assert earlier == [f"{fleet}:1", BASE_IMAGE]
        generated = list_image_tags(f"{UNNAMED_IMAGE_REPOSITORY}:{fleet}-*")
        assert (built in generated, len(generated)) == (True, 2)

        assert deploy(url_of(lb), f"{fleet}:none", "--push").error_code is ErrorCode.DOCKER_ERROR
        assert deploy(url_of(lb), "--folder", str(site)).error_code is ErrorCode.UNSUPPORTED_BY_BACKEND
        write_files(site, {"Dockerfile": "NONSENSE"})
        assert deploy(url_of(lb), "--build", str(site)).error_code is ErrorCode.DOCKER_ERROR

        # The failed build has left nothing to undo.
        assert_succeeds(loadbalancer("rollback", "--url", url_of(lb)))
        assert lb.call("GET", "/home").body == b"2"
        assert_succeeds(loadbalancer("rollback", "2", "--url", url_of(lb)))
        assert lb.call("GET", "/home").body == b"1"


@pytest.mark.long
@pytest.mark.wording
def test_standby_forwards_image(fleet: str, site: Path) -> None:
    data = write_random_file(site, 3_000_000)
    active = DockerBalancer(fleet, *FILE_SERVER_OPTIONS, "--standby", replicas=1)
    standby = DockerBalancer(fleet, *FILE_SERVER_OPTIONS, "--standby", replicas=0)
    with extend_election_timeouts(active), extend_election_timeouts(standby):
        output = assert_succeeds(deploy(url_of(standby), fleet, "--build", str(site), "--service", "default"))
        assert "again" not in output
        assert active.call("GET", "/noise").body == data


async def test_deploys_pushed_image_by_id(fleet: str) -> None:
    image_id = await asyncio.to_thread(docker, "image", "inspect", "--format", "{{.Id}}", BASE_IMAGE)
    sent = ServiceVersion(
        spec=ServiceSpec(image=f"127.0.0.1:{free_port()}/shop", pull="always"), image_id=image_id
    )
    backend = DockerBackend(fleet=fleet, in_container=False)
    await backend.open()
    try:
        resolved = await resolve_version(backend, sent)
        assert (resolved.spec, resolved.image_id) == (sent.spec, sent.image_id)
    finally:
        await backend.close()


def make_layer(text: str) -> bytes:
    with tarfile.open(fileobj=(made := io.BytesIO()), mode="w") as archive:
        archive.addfile(tarfile.TarInfo(text))
    return made.getvalue()


def load_image(
    fleet: str, uploads: UploadStore, layers: list[bytes], sent: list[bytes], *named: str, **config: object
) -> ImageUploadResult:
    """Upload some layers of a small image, and ask a new loader to take it."""

    async def work() -> ImageUploadResult:
        async with engine.connect() as client:
            loader = image_loader.ImageLoader(client, fleet)
            platform = dict(zip(("os", "architecture"), (await loader.platform()).split("/"), strict=True))
            plain = [gzip.decompress(one) if one.startswith(b"\x1f\x8b") else one for one in layers]
            listed = tuple(
                ImageLayer(**compute_blob([one]).model_dump(), format="tar" if one in plain else "tar+gzip")
                for one in layers
            )
            rootfs = {"type": "layers", "diff_ids": [compute_blob([one]).digest for one in plain]}
            text = json.dumps({**platform, "config": {}, "rootfs": rootfs, **config}).encode()
            for data in (text, *sent):
                uploads.write_chunk(compute_blob([data]), 0, compress_chunk(data))
            return await loader.import_upload(
                ImageUpload(name=None, config=compute_blob([text]), layers=listed), uploads, named
            )

    return asyncio.run(work())


def test_falls_back_to_full_image(fleet: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(image_loader, "count_shared_layers", lambda *_: 1)  # as if it was pruned meanwhile
    lower, upper = layers = [make_layer(fleet), make_layer("upper")]
    assert load_image(fleet, UploadStore(tmp_path), layers, [upper]).missing == [compute_blob([lower]).digest]
    assert not list_image_tags(f"{UNNAMED_IMAGE_REPOSITORY}:{fleet}-*")
    assert [load_image(fleet, UploadStore(tmp_path), layers, [lower]).image] == list_image_tags(
        f"{UNNAMED_IMAGE_REPOSITORY}:{fleet}-*"
    )
    assert not os.listdir(tmp_path)


@pytest.mark.long
def test_accepts_layer_with_other_compression(fleet: str, tmp_path: Path) -> None:
    uploads, lower, upper, next_one = (
        UploadStore(tmp_path),
        make_layer(fleet),
        make_layer("upper"),
        make_layer("next"),
    )
    load_image(fleet, uploads, packed := [gzip.compress(lower)], packed)
    receipt = load_image(fleet, uploads, [lower, upper], [upper])
    if receipt.missing:  # It depends on the store of the engine.
        receipt = load_image(fleet, uploads, [lower, upper], [lower])
    assert receipt.image in list_image_tags(f"{UNNAMED_IMAGE_REPOSITORY}:{fleet}-*")
    assert load_image(fleet, uploads, [lower, upper, next_one], [next_one]).image


def test_invalid_image_is_not_tagged(fleet: str, tmp_path: Path) -> None:
    uploads, layers = UploadStore(tmp_path), [make_layer(fleet)] * 2
    with raises_code(BadRequestError, ErrorCode.PLATFORM_MISMATCH, "mips", "--platform"):
        load_image(fleet, uploads, layers, [], architecture="mips")
    uploads.write_chunk(compute_blob(layers[:1]), 0, compress_chunk(make_layer("changed")))
    with pytest.raises(CorruptedUploadError):
        load_image(fleet, uploads, layers, [])
    with raises_code(BackendError, ErrorCode.IMAGE_LOAD_FAILED):
        load_image(fleet, uploads, [b"no archive"], [b"no archive"])
    assert not list_image_tags(f"{UNNAMED_IMAGE_REPOSITORY}:{fleet}-*")
    assert load_image(fleet, uploads, layers, layers).image


def test_prunes_images_of_dropped_versions(fleet: str, tmp_path: Path) -> None:
    uploads, layers = UploadStore(tmp_path), [make_layer(fleet)]
    kept = str(load_image(fleet, uploads, layers, layers).image)
    load_image(fleet, uploads, layers, [], kept, author="second")
    last = load_image(fleet, uploads, layers, [], kept, author="third").image
    assert {*list_image_tags(f"{UNNAMED_IMAGE_REPOSITORY}:{fleet}-*")} == {kept, last}


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_large_push_uses_little_memory(fleet: str, site: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DOCKER_BUILDKIT", "0")  # Its cache would keep the layer.
    with DockerBalancer(fleet, "--image", BASE_IMAGE, replicas=1) as lb:
        steps = f"FROM {BASE_IMAGE}\nRUN head -c 2000000000 /dev/urandom > /{fleet}\n"
        docker("build", "--tag", fleet, "-", stdin=steps, timeout=900)
        status = Path(f"/proc/{lb.process.pid}/status")
        before, started_at = int(re.findall(r"VmRSS:\s+(\d+)", status.read_text())[0]), time.monotonic()
        times: list[float] = []

        def ask() -> int:
            asked, status = time.monotonic(), lb.request_status()
            times.append(1000 * (time.monotonic() - asked))
            return status

        with background_load(ask, clients=1) as statuses:
            eventually(lambda: len(times) >= 500, "requests before the transfer")
            assert_succeeds(deploy(url_of(lb), fleet, "--push"))
        grown = (int(re.findall(r"VmHWM:\s+(\d+)", status.read_text())[0]) - before) * 1024 / 1e6
        print(f"{grown:.1f} MB more, {time.monotonic() - started_at:.0f} s, {len(statuses)} requests")
        for when, part in (("before", times[:500]), ("meanwhile", times[500:])):
            print(f"{when}: median {median(part):.1f} ms, p99 {quantiles(part, n=100)[-1]:.1f} ms")
        assert {*statuses} == {200}
        assert grown < 20


@pytest.mark.long
def test_up_builds_again_only_if_the_context_has_changed(fleet: str, site: Path) -> None:
    table = f"""
        [service.{fleet}]
        host = "shop.test"
        build = "."
        command = "python -m http.server -d /srv 5000"
        heartbeat-path = "/home"
        replicas = 1
        stop-timeout = 0
    """
    write_files(site, {"lb.toml": table, ".dockerignore": "*.log"})
    with DockerBalancer(fleet, *FILE_SERVER_OPTIONS, replicas=0) as lb:
        options = ("--config", str(site / "lb.toml"), "--url", url_of(lb))

        def up(files: dict[str, str]) -> tuple[bytes, int]:
            write_files(site, files)
            assert_succeeds(loadbalancer("up", *options))
            history = lb.call("GET", f"/lb/services/{fleet}/versions").json["message"]["versions"]
            return lb.call("GET", "/home", None, {"Host": "shop.test"}).body, len(history)

        assert up({}) == (b"1", 1)
        assert up({"debug.log": "ignored"}) == (b"1", 1)
        assert up({"home": "2"}) == (b"2", 2)
        assert_succeeds(loadbalancer("down", *options))
