"""The machine that builds keeps one image for each context, Dockerfile and target."""

import click
import pytest

from analysis.harness.docker_cli import docker
from loadbalancer.cli.client import upload
from loadbalancer.cli.shared_options import ImageBuild


class Builder:
    def __init__(self, folder, label):
        self.folder, self.label = folder, label
        self.platform = docker("version", "--format", "{{.Server.Os}}/{{.Server.Arch}}")
        stages = [f"FROM scratch AS {name}\nARG N\nLABEL test={label} n={name}$N\n" for name in ("a", "b")]
        for name in ("Dockerfile", "Other"):
            (folder / name).write_text("".join(f"{stage}COPY {name} /\n" for stage in stages))

    def build(self, number, **options):
        build = ImageBuild(self.folder, args=[f"N={number}"], **options)
        return upload.build_image(build, self.platform)

    def list_images(self, *options):
        command = "images", "--quiet", "--no-trunc", "--filter", f"label=test={self.label}", *options
        return {*docker(*command).split(), *docker(*command, "--filter", "dangling=true").split()}


@pytest.fixture
def builder(tmp_path, fleet, monkeypatch):
    # Engine 20.10 defaults to the legacy builder, which leaves an unnamed image for each earlier stage.
    monkeypatch.setenv("DOCKER_BUILDKIT", "1")
    builder = Builder(tmp_path, fleet)
    yield builder
    docker("rmi", "--force", *builder.list_images())


def test_each_dockerfile_and_target_keeps_its_latest_image(builder, tmp_path):
    builder.build(1, dockerfile=tmp_path / "Dockerfile")
    latest = {builder.build(2), builder.build(3, target="a"), builder.build(4, dockerfile=tmp_path / "Other")}
    assert builder.list_images() == latest


def test_legacy_builder_keeps_its_cache_and_no_old_steps(builder, tmp_path, monkeypatch):
    monkeypatch.setenv("DOCKER_BUILDKIT", "0")
    steps = f"FROM scratch\nLABEL test={builder.label}\nCOPY Other /\nCOPY code /\nLABEL last=1\n"
    (tmp_path / "Dockerfile").write_text(steps)

    images = []
    for number in range(3):
        (tmp_path / "code").write_text(str(number))
        builder.build(0)
        images.append(builder.list_images("--all"))

    assert [len(ids) for ids in images] == [4, 4, 4]
    assert len(set.intersection(*images)) == 2


def test_named_base_of_a_previous_build_stays(builder, tmp_path, monkeypatch):
    monkeypatch.setenv("DOCKER_BUILDKIT", "0")
    base = builder.build(1, dockerfile=tmp_path / "Other")
    (tmp_path / "Dockerfile").write_text(f"FROM {base}\nLABEL last=1\n")
    builder.build(2)

    (tmp_path / "Dockerfile").write_text(f"FROM scratch\nLABEL test={builder.label}\nCOPY Other /\n")
    builder.build(3)
    assert base in builder.list_images()


def test_images_stay_until_their_command_ends(builder):
    with click.Context(click.Command("up")):
        first, second = builder.build(1), builder.build(2)
        assert builder.list_images() == {first, second}
    assert builder.list_images() == {second}


def test_image_of_a_killed_command_goes_after_a_day(builder, monkeypatch):
    with click.Context(click.Command("up")).scope(cleanup=False) as killed:
        monkeypatch.setattr(killed, "call_on_close", lambda _: None)
        builder.build(1)

    monkeypatch.setattr(upload, "ABANDONED_AFTER_SECONDS", -1)
    assert {builder.build(2)} == builder.list_images()
