"""What `init` writes, and how `up` reads a project's files."""

from pathlib import Path

import pytest

from loadbalancer.cli.errors import CommandError
from loadbalancer.cli.project.file import ServiceTable, read_services
from loadbalancer.cli.project.lookup import read_project
from loadbalancer.config.loader.project_tables import list_option_errors
from loadbalancer.error_codes import ErrorCode
from tests.support.assertions import assert_mentions, expect_error
from tests.support.folders import write_files
from tests.support.harness import loadbalancer


@pytest.fixture(autouse=True)
def _enter_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def read(files: dict[str, str], destination: str = "") -> ServiceTable:
    write_files(Path.cwd(), files)
    return read_services(read_project(Path("lb.toml"), destination), ())[0][0]


@pytest.mark.parametrize(
    ("files", "key", "value"),
    [
        ({"Dockerfile": "FROM a\nEXPOSE 1\nFROM b\nexpose 8000/tcp"}, "replica_port", 8000),
        ({"Procfile": "web: run", "requirements.txt": ""}, "procfile", "Procfile"),
        ({"package.json": '{"scripts": {"start": "node ."}}'}, "command", "npm start"),
        ({"package.json": '{"scripts": {"build": "tsc && vite build"}}'}, "static", ["/=dist"]),
        ({"manage.py": "", "a/wsgi.py": ""}, "command", "gunicorn --bind 127.0.0.1:$PORT a.wsgi"),
        ({"app/main.py": "api = FastAPI()"}, "command", "uvicorn --port $PORT app.main:api"),
        ({"public/index.html": ""}, "static", ["/=public"]),
    ],
)
def test_init_writes_a_valid_file_once(files: dict[str, str], key: str, value: object) -> None:
    write_files(Path.cwd(), files)
    assert loadbalancer("init", "--name", "shop").returncode == 0
    assert loadbalancer("init", "--name", "other").returncode == 1
    service = read({})
    assert (service.name, service.options[key]) == ("shop", value)
    assert not [*list_option_errors(service.options, "")]


def test_init_names_what_the_user_must_supply() -> None:
    files = {"Procfile": "web: serve", "manage.py": "", "a/settings.py": "os.environ['DATABASE_URL']"}
    write_files(Path.cwd(), files)
    assert_mentions(loadbalancer("init").stdout, "$PORT", "DATABASE_URL", "ALLOWED_HOSTS")


def test_destination_refers_only_to_its_own_services() -> None:
    base = '[service.app]\ndepends-on = "db"\nenv = {URL = "pg://u:p@db/a", A = "1"}\n[service.db]'
    with expect_error(CommandError, ErrorCode.INVALID_OPTION, "URL", "db-test"):
        read({"lb.toml": base, "lb.test.toml": ""}, "test")
    service = read({"lb.test.toml": 'service.app.env.URL = "pg://db-test/a"'}, "test")
    assert service.options == {"depends_on": ["db-test"], "env": ["URL=pg://db-test/a", "A=1"]}


@pytest.mark.parametrize("key", ["shared-volume", "shared_volume"])
def test_destination_shares_a_volume_only_if_its_own_file_says_so(key: str) -> None:
    production = f'[service.app]\nimage = "app"\nvolume = "data:/data"\n{key} = "data"'
    assert "shared_volume" in read({"lb.toml": production}).options

    assert "shared_volume" not in read({"lb.test.toml": ""}, "test").options
    assert "shared_volume" in read({"lb.test.toml": f'service.app.{key} = "data"'}, "test").options


def test_unexpanded_references_cause_warnings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KEY", "value")
    service = read({"lb.toml": '[service.a]\nenv = {KEY = "${KEY}"}\ncommand = "a ${PORT:-80}"'})
    assert_mentions(" ".join(service.warnings), 'env = ["KEY"]', "$PORT")
    service = read({"lb.toml": '[service.a]\nenv = ["KEY"]\ncommand = "a $PORT"'})
    assert (service.warnings, service.options["env"]) == ([], ["KEY=value"])


def test_exposed_port_is_suggested() -> None:
    table = '[service.a]\nbuild = "."\n'
    assert_mentions(read({"lb.toml": table, "Dockerfile": "EXPOSE 8000"}).port_hint, "replica-port = 8000")
    assert not read({"lb.toml": f"{table}replica-port = 8000"}).port_hint


def test_errors_of_paths_and_keys_are_reported_together() -> None:
    with pytest.raises(CommandError) as raised:
        read({"lb.toml": '[service.a]\nbuild = "."\nenv-file = "absent"\ndomain = "a.test"'})
    assert_mentions(raised.value.message, "env-file", "build", "domain")


@pytest.mark.parametrize(
    ("files", "hint", "remedy"),
    [
        ({}, "web: COMMAND", {"Procfile": "web: serve $PORT"}),
        ({"Dockerfile": "FROM a", ".env": ""}, ".dockerignore", {".dockerignore": ".env"}),
        ({"app.py": "app = Flask()"}, "list the dependencies", {"requirements.txt": "flask"}),
    ],
)
def test_file_that_init_asks_for_ends_the_hint(
    files: dict[str, str], hint: str, remedy: dict[str, str]
) -> None:
    write_files(Path.cwd(), files)
    first = loadbalancer("init")
    assert_mentions(first.stdout + first.stderr, hint)
    Path("lb.toml").unlink(missing_ok=True)
    write_files(Path.cwd(), remedy)
    second = loadbalancer("init")
    assert second.returncode == 0
    assert hint not in second.stdout


@pytest.mark.parametrize(
    ("names", "key", "value"),
    [
        (["Dockerfile"], "replica-port", "8000"),
        (["requirements.txt"], "command", '"serve $PORT"'),
        (["Procfile"], "build-command", '"make"'),
        (["Procfile", ".env.example"], "env-file", '".env"'),
        (["manage.py", "a/wsgi.py"], "persist", '["db.sqlite3"]'),
    ],
)
def test_key_that_init_asks_for_can_be_appended(names: list[str], key: str, value: str) -> None:
    write_files(Path.cwd(), dict.fromkeys(names, ""))
    assert_mentions(loadbalancer("init").stdout.partition("Before you deploy")[2], key)
    service = read({"lb.toml": f"{Path('lb.toml').read_text()}{key} = {value}", ".env": "A=1"})
    assert not [*list_option_errors(service.options, "")]


@pytest.mark.parametrize(
    ("wrong", "hint", "corrected"),
    [
        ("", "[service.shop]", "[service.shop]"),
        ('name = "a"\n[service.shop]', "[project]", '[project]\nname = "a"\n[service.shop]'),
        ('host = "a"\n[service.shop]', "[service.shop]", '[service.shop]\nhost = "a"'),
        ("port = 80\n[service.shop]", "replica-port", "[service.shop]\nreplica-port = 80"),
        ('[service.shop]\nenv = ["UNSET"]', "UNSET=VALUE", '[service.shop]\nenv = ["UNSET=1"]'),
    ],
)
def test_edit_that_up_asks_for_ends_the_error(wrong: str, hint: str, corrected: str) -> None:
    with pytest.raises(CommandError) as raised:
        read({"lb.toml": wrong})
    assert_mentions(raised.value.message, hint)
    assert not [*list_option_errors(read({"lb.toml": corrected}).options, "")]
