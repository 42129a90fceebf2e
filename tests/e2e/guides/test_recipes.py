"""Runs the guides' scripts for secrets, previews and CI as they are printed, with process replicas."""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.harness import LoadBalancer
from tests.support.manual import read_current_manual

PAGES = ("variables.md", "previews.md", "ci.md")

DOMAIN = "shop.example.com"
TOKEN = "0123456789abcdef0123456789abcdef"
AUTHORIZATION = {"Authorization": f"Bearer {TOKEN}"}
QUICK_DEPLOYMENTS = "skew-window = 0\n"

APP = """
import os
from http.server import BaseHTTPRequestHandler, HTTPServer

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(f"CODE {os.environ['SECRET_KEY']}".encode())

HTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
"""


class Reader:
    """The reader's Git repository and shell, with a home directory of their own."""

    def __init__(self, home: Path, lb: LoadBalancer) -> None:
        self.lb = lb
        self.project = home / "laptop/shop"
        self.project.mkdir(parents=True)
        self.env = {
            "HOME": str(home),
            "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]),
            "LB_URL": f"http://127.0.0.1:{lb.port}",
            "LB_ADMIN_TOKEN": TOKEN,
        }
        self.run("git config --global user.name Reader; git config --global user.email reader@example.com")
        self.run("git init --initial-branch main")
        self.write(".gitignore", ".env\n.env.preview\n.preview.toml\n")

    def find_block(self, text: str) -> str:
        """Return the only code block of the recipes that contains `text`."""
        (block,) = read_current_manual().find_blocks(text, *PAGES)
        return block

    def write(self, name: str | Path, text: str) -> None:
        path = self.project / name
        path.write_text(text + QUICK_DEPLOYMENTS if path.suffix == ".toml" else text)
        if text.startswith("#!"):
            path.chmod(0o700)

    def commit(self, code: str) -> None:
        """Commit an application whose page starts with `code`."""
        self.write("app.py", APP.replace("CODE", code))
        self.run(f"git add --all && git commit --message {code}")

    def run(self, script: str, *, succeeds: bool = True) -> str:
        """Run commands in the project, and return all their output."""
        result = subprocess.run(
            ["bash", "-ec", script],
            cwd=self.project,
            env=self.env,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        assert (result.returncode == 0) == succeeds, f"{script}\n{result.stdout}"
        return result.stdout

    def fetch(self, host: str = DOMAIN) -> str:
        return self.lb.call("GET", "/", None, {"Host": host}).body.decode()

    def list_services(self) -> dict[str, dict[str, object]]:
        rows = self.lb.call("GET", "/lb/status", None, AUTHORIZATION).json["message"]["services"]
        return {row["service"]: row for row in rows}

    def write_project_with_env_file(self, options: str = "") -> None:
        table = re.sub("(?m)^env = .*", 'env-file = ".env"', self.find_block("env = ["))
        self.write("lb.toml", table + options)


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[Reader]:
    with LoadBalancer("--backend", "process", "--empty", "--admin-token", TOKEN, replicas=None) as lb:
        yield Reader(tmp_path, lb)


@pytest.fixture
def password_store(reader: Reader) -> Iterator[None]:
    # The path of the agent's socket must be short, which that of `tmp_path` is not.
    with tempfile.TemporaryDirectory() as keys:
        reader.env["GNUPGHOME"] = keys
        try:
            reader.run("gpg --batch --passphrase '' --quick-generate-key reader future-default")
            reader.run("pass init reader")
            yield
        finally:
            reader.run("gpgconf --kill gpg-agent")


@pytest.mark.skipif(not shutil.which("pass"), reason="needs pass")
@pytest.mark.usefixtures("password_store")
def test_secrets_from_a_password_manager(reader: Reader) -> None:
    insert = "echo '{}' | pass insert --multiline --force shop/{}"
    reader.write("lb.toml", reader.find_block("env = ["))
    reader.write("deploy", reader.find_block("# deploy\n"))
    reader.commit("one")
    reader.run(insert.format("postgres://database/shop", "database-url"))
    reader.run(insert.format('hunter "$2" #', "secret-key"))
    output = reader.run("./deploy")
    assert reader.fetch() == 'one hunter "$2" #'

    reader.run("pass rm --force shop/secret-key")
    reader.run("./deploy", succeeds=False)
    assert reader.fetch() == 'one hunter "$2" #'

    reader.run(insert.format("hunter3", "secret-key"))
    output += reader.run("./deploy")
    assert reader.fetch() == "one hunter3"
    assert "hunter" not in output


def test_preview_for_each_branch(reader: Reader) -> None:
    reader.write_project_with_env_file()  # The previews are not part of this project.
    reader.write("preview.toml", reader.find_block("# preview.toml"))
    reader.write("preview", reader.find_block("# preview up|down"))
    reader.write(".env.preview", "SECRET_KEY=preview")
    up, down = reader.find_block("./preview up").splitlines()
    hosts = {}
    branches = {"one": "feature/basket", "two": "Feature-Basket", "three": "_größe/" + "long_" * 9}
    for code, branch in branches.items():
        reader.run(f"git checkout -b {branch}")
        reader.commit(code)
        (hosts[code],) = re.findall(r"[\w-]+\.preview\.example\.com", reader.run(up))
    for code, host in hosts.items():
        assert reader.fetch(host) == f"{code} preview"

    reader.run(down)
    assert hosts["one"].partition(".")[0] not in reader.list_services()
    assert not reader.lb.call("GET", "/lb/services", None, AUTHORIZATION).json["message"]["retired"]
    assert reader.fetch(hosts["two"]) == "two preview"


def test_preview_that_never_started_is_removed(reader: Reader) -> None:
    reader.write("preview.toml", reader.find_block("# preview.toml"))
    reader.write("preview", reader.find_block("# preview up|down"))
    reader.write(".env.preview", "")
    reader.write("app.py", "raise SystemExit(1)")

    reader.run("./preview up", succeeds=False)
    reader.run("./preview down")
    assert not any(name.startswith("shop-main") for name in reader.list_services())


def test_github_workflow(reader: Reader) -> None:
    command, *variables = reader.find_block("# .github/workflows").rpartition("- run: ")[2].splitlines()
    reader.write_project_with_env_file()
    reader.commit("one")
    reader.env["ENV_FILE"] = "# production\nSECRET_KEY='100% \\n'"
    assert [line.split()[0] for line in variables] == ["env:", "LB_URL:", "LB_ADMIN_TOKEN:", "ENV_FILE:"]
    reader.run(command)
    assert reader.fetch() == "one 100% \\n"

    reader.env["ENV_FILE"] = ""  # GitHub's value for a secret that does not exist.
    reader.run(command, succeeds=False)
    assert reader.fetch() == "one 100% \\n"


def test_git_hook(reader: Reader) -> None:
    home = Path(reader.env["HOME"])
    reader.run(reader.find_block("git init --bare"))
    reader.write(home / "shop/.env", "SECRET_KEY=production")
    address = f"{reader.env.pop('LB_URL')} LB_ADMIN_TOKEN={reader.env.pop('LB_ADMIN_TOKEN')}"
    hook = re.sub("(?m)^export LB_URL=.*", f"export LB_URL={address}", reader.find_block("hooks/update"))
    reader.write(home / "shop.git/hooks/update", hook)
    add_remote, push = reader.find_block("git remote add").replace("USER@SERVER:", "~/").splitlines()
    reader.write_project_with_env_file()
    reader.commit("one")
    reader.run(f"{add_remote}\n{push}")
    assert reader.fetch() == "one production"
    deployed = reader.run("git rev-parse HEAD").strip()
    assert reader.list_services()["shop"]["commit"] == deployed

    reader.write_project_with_env_file('release-command = "false"\n')
    reader.commit("two")
    reader.run(push, succeeds=False)
    reader.run("git push production main:draft")
    assert reader.run("git -C ~/shop.git rev-parse main").strip() == deployed
    assert reader.fetch() == "one production"

    reader.write_project_with_env_file()
    reader.commit("three")
    reader.run(f"flock ~/shop.git/deploy.lock {push}", succeeds=False)
    reader.run(push)
    assert reader.fetch() == "three production"
