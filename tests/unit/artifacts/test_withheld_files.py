"""Uploads, static directories and builds leave out the same configuration and secret files."""

import io
import os
import tarfile
from pathlib import Path

import pytest

from loadbalancer.artifacts.dockerignore import is_in_build_context
from loadbalancer.artifacts.file_selection import select_files
from loadbalancer.artifacts.static.tree import read_archive, read_directory
from loadbalancer.artifacts.withheld_files import WithheldFiles
from loadbalancer.cli.client import upload
from loadbalancer.errors import BadRequestError
from tests.support.assertions import assert_mentions
from tests.support.folders import write_files
from tests.support.middleware_rig import ANN_ENTRY

PUBLIC = {"index.html": "", "settings.toml": "[service.db]\nport = 1", "broken.toml": "["}


@pytest.mark.parametrize(
    "private",
    [
        {"lb.toml": 'env-file = "a b.env"\ntls_key = ["key.pem"]', "a b.env": "", "key.pem": ""},
        {"lb.toml": 'acme-folder = "certs"', "certs/site/key.pem": ""},
        {"lb.toml": "invalid ["},
        {"lb.template.toml": 'replicas = $N\nenv-file = [\n  "a.env",\n  "b c",\n]', "a.env": "", "b c": ""},
        {"lb.toml": 'a = {tls_key = key.pem, b = $B}\n# env-file = "index.html"', "key.pem": ""},
        {"lb.toml": "env-file = \u201ca.env\u201d\ntls-key = 'key.pem", "a.env": "", "key.pem": ""},
        {"lb.toml": "[\nenv-file = \"bob's.env\"\ntls-key = '''key.pem'''", "bob's.env": "", "key.pem": ""},
        {"lb.toml": '[\nenv-file = """\na.env\nb.env\n"""', "a.env": "", "b.env": ""},
        {"lb.toml": '[\nenv-file = ["a.env", # not "index.html" [1]\n"b.env"]', "a.env": "", "b.env": ""},
        {"lb.toml": "service = 1\nenv-file = [2]"},
        {"lb.staging.toml": '[service.a.process.b]\nenv-file = "b.env"', "b.env": ""},
        {"shop.toml": '[service.a]\nfolder = "."\nbasic-auth-file = "users"', "users": ""},
        {"../lb.toml": '[service.a]\nenv-file = "site/a.env"', "a.env": ""},
        {"inner/lb.toml": '[service.a]\nenv-file = "../a.env"', "a.env": ""},
    ],
)
def test_private_files_are_neither_uploaded_nor_served(tmp_path: Path, private: dict[str, str]) -> None:
    site = write_files(tmp_path / "site", PUBLIC | private)
    assert {entry.path for entry in select_files(site, include=["*"]).entries} == PUBLIC.keys()
    served = read_directory(str(site), lambda _: b"").list_files()
    assert {os.fsdecode(path[1:]) for path, _ in served} == PUBLIC.keys()


def test_a_known_file_is_withheld_under_every_name(tmp_path: Path) -> None:
    secret = write_files(tmp_path, {"server.conf": "token", "index.html": ""}) / "server.conf"
    (tmp_path / "hard").hardlink_to(secret)
    (tmp_path / "soft").symlink_to(secret.name)
    assert [entry.path for entry in select_files(tmp_path, withheld=[secret]).entries] == ["index.html"]
    assert [*read_directory(str(tmp_path), lambda _: b"", [secret]).list_files()] == [(b"/index.html", b"")]


@pytest.mark.parametrize(
    ("pattern", "is_ignored"),
    [
        *[
            (text, True)
            for text in ("config/**", "config/**/*.env", "**/prod.env", "**.env", "con**prod.env")
        ],
        *[(text, False) for text in ("config/**.env", "**.e?v", "*.env", "config/pr**.env")],
    ],
)
def test_two_stars_in_dockerignore_stand_for_whole_directories(tmp_path, pattern, is_ignored):
    write_files(tmp_path, {".dockerignore": pattern})
    assert is_in_build_context(tmp_path, tmp_path / "Dockerfile", "config/prod.env") is not is_ignored


def test_a_users_file_is_not_served_even_if_nothing_names_it(tmp_path):
    files = {"users.txt": f"# Staff\n\n{ANN_ENTRY}\r\n", "help.txt": f"An example:\n{ANN_ENTRY}\n"}
    site = write_files(tmp_path.resolve() / "site", files)
    with tarfile.open(tmp_path / "image.tar", "w") as tar:
        tar.add(site, "site")

    with (tmp_path / "image.tar").open("rb") as archive:
        of_image = read_archive(archive, "/site", lambda file: file.read())
    # A release before 2.0 has stored the file, which has not changed since.
    stored = {os.fsencode(site / "users.txt"): b""}
    for tree in (of_image, read_directory(str(site), lambda file: file.read(), stored=stored)):
        assert [*tree.list_files()] == [(b"/help.txt", files["help.txt"].encode())]


def test_an_image_gets_no_secret_and_serves_no_configuration(tmp_path: Path) -> None:
    write_files(tmp_path, {"lb.toml": 'env-file = "a.env"', "a.env": ""})
    with pytest.raises(ValueError, match=r"a\.env"):
        WithheldFiles(tmp_path).check_build_context(tmp_path / "Dockerfile")
    write_files(tmp_path, {".dockerignore": "a.env"})
    WithheldFiles(tmp_path).check_build_context(tmp_path / "Dockerfile")

    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for name in ("app/lb.toml", "app/index.html"):
            tar.addfile(tarfile.TarInfo(name))
    archive.seek(0)
    tree = read_archive(archive, "/app", lambda _: b"")
    assert tree is not None
    assert [*tree.files] == [b"/app/index.html"]


def test_an_invalid_configuration_causes_a_warning_and_keeps_its_secrets(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    files = {"lb.staging.toml": '<<<<<<< HEAD\nenv-file = "secrets"', "secrets": "", "app.py": ""}
    write_files(tmp_path, files)

    assert [entry.path for entry in upload.select_files(tmp_path, (), ())] == ["app.py"]
    assert_mentions(capsys.readouterr().err, "warning", "lb.staging.toml")

    with pytest.raises(ValueError, match="secrets"):
        upload.check_build_context(tmp_path, tmp_path / "Dockerfile")

    write_files(tmp_path, {".dockerignore": "secrets"})
    upload.check_build_context(tmp_path, tmp_path / "Dockerfile")
    assert_mentions(capsys.readouterr().err, "warning", "lb.staging.toml")


@pytest.mark.parametrize(
    "data",
    ['env-file = "schlüssel"'.encode("cp1252"), b"#\n" + 'env-file = "schlüssel"'.encode("utf-16-le")],
    ids=["Windows-1252", "appended by PowerShell"],
)
def test_nothing_is_uploaded_beside_a_configuration_that_is_not_text(tmp_path, data):
    write_files(tmp_path, {"schlüssel": "", "app.py": ""})
    (tmp_path / "lb.staging.toml").write_bytes(data)
    with pytest.raises(BadRequestError, match=r"lb\.staging\.toml.*UTF-8"):
        select_files(tmp_path)


def test_a_nested_configuration_counts_although_it_is_not_selected(tmp_path: Path) -> None:
    write_files(tmp_path, {"deploy/lb.toml": 'env-file = "secrets"', "deploy/secrets": "", "app.py": ""})
    assert [entry.path for entry in select_files(tmp_path, exclude=["*.toml"]).entries] == ["app.py"]
    with pytest.raises(ValueError, match="deploy/secrets"):
        WithheldFiles(tmp_path).check_build_context(tmp_path / "Dockerfile")
