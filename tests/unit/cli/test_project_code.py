"""Which files `up` selects as a service's code, and how it reports a mistake in the keys that name them."""

from collections.abc import Sequence
from pathlib import Path

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.artifacts.manifest import ManifestEntry
from loadbalancer.cli.client import upload
from loadbalancer.cli.client.admin_client import AdminClient
from loadbalancer.cli.errors import CommandError
from loadbalancer.cli.project.file import read_services
from loadbalancer.cli.project.lookup import read_project
from tests.support.assertions import assert_mentions
from tests.support.folders import write_files

FILES = {"app.py": "", "public/index.html": "", "public/[a] b*": "KEY=secret", "Dockerfile": "FROM scratch"}


def write_project(directory: Path, options: str) -> Path:
    return write_files(directory, {**FILES, "lb.toml": f"[service.shop]\n{options}"}) / "lb.toml"


@pytest.mark.parametrize(
    ("options", "mentioned"),
    [
        ("folder = { include = 3 }", "include"),
        ("build = { args = { TOKEN = 31337 } }", "args"),
        ('build = { args = ["TOKEN=31337"] }', "args"),
        ('folder = "."\nstatic = "dist"', "static"),
        ('build = "."\nenv-file = "public/[a] b*"', ".dockerignore"),
    ],
)
def test_error_names_the_key_but_not_its_value(tmp_path: Path, options: str, mentioned: str) -> None:
    with pytest.raises(CommandError) as raised:
        read_services(read_project(write_project(tmp_path, options)), ())
    assert raised.value.code is ErrorCode.INVALID_OPTION
    message = raised.value.message.replace(str(tmp_path), "")
    assert_mentions(message, mentioned)
    assert "31337" not in message


def test_an_exclusion_that_misses_its_file_is_refused(tmp_path, monkeypatch):
    with pytest.raises(CommandError) as raised:
        list_uploaded_files(write_project(tmp_path, 'folder.exclude = "./app.py"'), monkeypatch)
    assert_mentions(raised.value.message, "[service.shop]", '["/app.py"]')

    file = write_project(tmp_path, 'folder.exclude = ["/app.py"]')
    assert "app.py" not in list_uploaded_files(file, monkeypatch)


@pytest.mark.parametrize("key", ["", 'procfile = "Procfile"'], ids=["implied", "named"])
@pytest.mark.parametrize(("data", "cause"), [(b"web: echo \xe4", "UTF-8"), (b"web: a\nweb: b", "line 2")])
def test_an_invalid_procfile_is_refused_before_the_plan(tmp_path, key, data, cause):
    file = write_project(tmp_path, f'folder = "."\n{key}')
    (tmp_path / "Procfile").write_bytes(data)

    with pytest.raises(CommandError) as raised:
        read_services(read_project(file), ())
    assert raised.value.code is ErrorCode.INVALID_PROCFILE
    assert_mentions(raised.value.message, "Procfile", cause)


@pytest.mark.parametrize(
    "options",
    [
        'folder = "."\ncommand = "run"',
        'build = "."\nprocfile = "Procfile"',
        'folder = "."\nprocfile = "Built"\nbuild-command = "make"',
    ],
    ids=["unused", "in an image", "built"],
)
def test_only_the_procfile_that_will_run_is_checked(tmp_path, options):
    file = write_project(tmp_path, options)
    (tmp_path / "Procfile").write_text("invalid")
    assert read_services(read_project(file), ())[1] == ["shop"]


def test_quotes_alone_cause_no_warning(tmp_path: Path) -> None:
    file = write_project(tmp_path, 'folder = "."\nenv-file = ".env"')
    (tmp_path / ".env").write_text('A="two words"\nB=\'pa$$word\'\nC="pa$$word"')
    (service,), _ = read_services(read_project(file), ())
    assert service.options["env"] == ["A=two words", "B=pa$$word", "C=pa$word"]
    (warning,) = service.warnings
    assert warning.startswith(f"{tmp_path / '.env'}: C: ")


def list_uploaded_files(file: Path, monkeypatch: pytest.MonkeyPatch) -> set[str]:
    paths: set[str] = set()

    def record(client: AdminClient, folder: Path, entries: Sequence[ManifestEntry]) -> dict[str, str]:
        paths.update(entry.path for entry in entries)
        return {}

    monkeypatch.setattr(upload, "send_folder", record)
    (service,), _ = read_services(read_project(file), ())
    assert service.code is not None
    service.code.upload(AdminClient(""))
    return paths


@pytest.mark.parametrize(
    "code", ['folder = "."', 'folder = { include = "**" }', 'static = "public"', 'static = "."']
)
@pytest.mark.parametrize("env_file", ["public/[a] b*", "link"])
def test_env_file_is_not_uploaded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: str, env_file: str
) -> None:
    file = write_project(tmp_path, f'{code}\nenv-file = "{env_file}"')
    if env_file == "link":
        (tmp_path / "link").symlink_to("public/[a] b*")
    paths = list_uploaded_files(file, monkeypatch)
    assert "public/index.html" in paths
    assert paths.isdisjoint({"public/[a] b*", "link", "lb.toml"})


@pytest.mark.parametrize("code", ['folder = "."', 'static = "public"'])
def test_hard_link_to_an_env_file_is_not_uploaded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: str
) -> None:
    file = write_project(tmp_path, f'{code}\nenv-file = "secrets"')
    (tmp_path / "secrets").hardlink_to(tmp_path / "public/[a] b*")
    (tmp_path / "public/same-size").write_text("KEY=public")
    paths = list_uploaded_files(file, monkeypatch)
    assert {path for path in paths if path.startswith("public/")} == {"public/index.html", "public/same-size"}


def test_env_file_is_not_uploaded_through_a_linked_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = write_project(tmp_path, 'folder = { include = "site/*" }\nenv-file = "public/[a] b*"')
    (tmp_path / "site").symlink_to("public")
    (tmp_path / ".gitignore").write_text("site")
    paths = list_uploaded_files(file, monkeypatch)
    assert {path for path in paths if path.startswith("site/")} == {"site/index.html"}
