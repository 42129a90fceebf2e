"""The simulator's web page without a browser: its static files and the worker's simulation."""

import hashlib
import json
import re
import socket
import subprocess
import sys
import tarfile
import threading
import urllib.request
import zipfile
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from http.server import ThreadingHTTPServer
from pathlib import Path

import pytest
from click.testing import CliRunner

from analysis.__main__ import commands
from analysis.simulation.page import ace_editor, downloads, pyodide_runtime, site
from analysis.simulation.page.player import SimulationPlayer
from tests.support.simulation.player import send_command, start

READ = 'return self.storage.get("value")'


@pytest.fixture
def player() -> Iterator[SimulationPlayer]:
    yield (player := SimulationPlayer())
    player.close()


def test_inject_faults(player: SimulationPlayer) -> None:
    opened = start(player, "--nodes", "3")
    assert opened["events"][0]["nodes"] == ["n1", "n2", "n3"]
    events = send_command(player, "run", until=30)["events"]
    moving = next(event["id"] for event in events if event["e"] == "send" and event["due"] > 30)
    assert send_command(player, "lose", id=moving)["events"] == [
        {"t": 30, "e": "lose", "id": moving, "why": "click"}
    ]
    for name, arguments in (
        ("crash", {"node": "n1", "storage": "lost"}),
        ("restart", {"node": "n1"}),
        ("pause", {"node": "n2"}),
        ("resume", {"node": "n2"}),
        ("partition", {"groups": [["n1"], ["n2"]]}),
        ("heal", {}),
    ):
        assert [event["e"] for event in send_command(player, name, **arguments)["events"]][:1] == [name]


def test_page_run_matches_cli_run(player: SimulationPlayer) -> None:
    options = ["--clients", "2", "--steps", "300", "--crash", "1"]
    majority = next(
        offered["code"] for offered in site.list_starter_algorithms() if offered["name"] == "majority"
    )
    start(player, *options, code=majority)
    for until in range(50, 400, 50):
        reply = send_command(player, "run", until=until)
    assert reply["ended"]
    result = CliRunner().invoke(commands, ["simulate", "majority", *options, "--json", "--no-shrink"])
    assert reply["verdict"]["sentence"] == json.loads(result.stdout)["sentence"]


@pytest.mark.slow
def test_finds_and_shrinks_violation(player: SimulationPlayer) -> None:
    search_reply = start(player, do="find", skip=0)
    assert search_reply["tried"] >= 1
    start(player, *search_reply["options"])
    reply = send_command(player, "run", until=2000)
    assert reply["verdict"]["holds"] is False
    shorter = send_command(player, "shorten")["options"]
    assert start(player, *shorter)["verdict"]["holds"] is None
    assert send_command(player, "run", until=2000)["verdict"]["holds"] is False
    assert player.world.now < 200


@pytest.mark.slow
@pytest.mark.wording
@pytest.mark.parametrize(
    ("value", "sentence"),
    [("valeu", "the algorithm raised an error"), ("shared", "the nodes share the variable")],
)
def test_search_stops_at_faulty_algorithm(player: SimulationPlayer, value: str, sentence: str) -> None:
    code = (
        "from analysis.simulation import Register\n\nshared = None\n\nclass Mine(Register):\n"
        f"    def read(self):\n        return {value}\n\n"
        "    def write(self, value):\n        global shared\n        shared = value\n"
    )
    search_reply = start(player, code=code, do="find", skip=0)
    assert search_reply["tried"] == 1
    start(player, *search_reply["options"], code=code)
    assert sentence in send_command(player, "run", until=2000)["verdict"]["sentence"]


@pytest.mark.parametrize(
    ("code", "options", "sentence", "line"),
    [
        ("def", [], "algorithm, line 1: invalid syntax", 1),
        ("", [], "class Mine(Register)", None),
        ("\nraise ValueError('early')", [], "line 2: ValueError: early", 2),
        ("raise SystemExit", [], "SystemExit", 1),
        (site.EXAMPLE_SOURCE, ["--delay", "9:1"], "9:1", None),
        (site.EXAMPLE_SOURCE, ["--crash", "n9@1"], "n9", None),
        (site.EXAMPLE_SOURCE, ["--magic"], "--magic", None),
    ],
)
def test_rejects_invalid_code_and_options(
    player: SimulationPlayer, code: str, options: Sequence[str], sentence: str, line: int | None
) -> None:
    reply = start(player, *options, code=code)
    assert sentence in reply["refused"]
    assert reply["line"] == line
    assert send_command(player, "run", until=1)["refused"]


def test_system_exit_error_names_line(player: SimulationPlayer) -> None:
    start(player, code=site.EXAMPLE_SOURCE.replace(READ, "raise SystemExit"))
    reply = send_command(player, "run", until=300)
    assert reply["refused"] == "line 8: SystemExit"


def test_only_displayed_run_prints(player: SimulationPlayer) -> None:
    printing = site.EXAMPLE_SOURCE.replace(READ, f"print('hello'); {READ}")
    assert start(player, code=printing, do="find", skip=0)["output"] == ""
    start(player, code=printing)
    assert "hello" in send_command(player, "run", until=200)["output"]


@pytest.fixture
def package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Packages in the cache that have the right names."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    cache = tmp_path / "cache" / "loadbalancer"
    cache.mkdir(parents=True)

    def pack(archive_name, files):
        with tarfile.open(cache / archive_name, "w:gz") as archive:
            for name in files:
                archive.add(__file__, f"package/{name}")
        return hashlib.sha512((cache / archive_name).read_bytes()).hexdigest()

    checksum = pack(f"pyodide-{pyodide_runtime.PYODIDE_VERSION}.tgz", pyodide_runtime.PYODIDE_FILES)
    monkeypatch.setattr(pyodide_runtime, "PYODIDE_SHA512", checksum)
    ace = ace_editor.ACE
    monkeypatch.setattr(ace_editor, "ACE", replace(ace, sha512=pack(ace.archive_name, ace.files)))


@pytest.mark.usefixtures("package")
def test_serves_page_until_interrupted(monkeypatch: pytest.MonkeyPatch) -> None:
    content_types: list[str] = []

    def serve(host: ThreadingHTTPServer) -> None:
        thread = threading.Thread(target=host.handle_request)
        thread.start()
        with urllib.request.urlopen(f"http://{site.HOST}:{host.server_port}/worker.js") as answer:
            content_types.append(answer.headers["Content-Type"])
        thread.join()
        raise KeyboardInterrupt

    monkeypatch.setattr(ThreadingHTTPServer, "serve_forever", serve)
    with socket.create_server((site.HOST, 0)) as taken:
        port = taken.getsockname()[1]
        monkeypatch.setattr(site, "DEFAULT_PORT", port)
        served = CliRunner().invoke(commands, ["simulate", "--serve"])
        refused = CliRunner().invoke(commands, ["simulate", "--serve", "--port", str(port)])
    assert re.search(r"http://127\.0\.0\.1:\d+/", served.output)
    assert (served.exit_code, content_types) == (0, ["text/javascript"])
    assert f"--port {port}: Address already in use" in refused.output


@pytest.mark.slow
@pytest.mark.usefixtures("package")
def test_export_is_self_contained(tmp_path: Path) -> None:
    built = CliRunner().invoke(commands, ["simulate", "--export", str(tmp_path / "site")])
    assert built.exit_code == 0, built.output
    assert {path.name for path in (tmp_path / "site" / "python").iterdir()} == set(
        pyodide_runtime.PYODIDE_FILES
    )
    program = (
        "import sys; sys.path = ['simulator.zip', *(each for each in sys.path if 'site-' not in each)]\n"
        "from analysis.simulation.page.player import SimulationPlayer\n"
        "from analysis.simulation import algorithm\n"
        "print(algorithm.__file__)"
    )
    done = subprocess.run(
        [sys.executable, "-I", "-c", program], cwd=tmp_path / "site", capture_output=True, text=True
    )
    assert "simulator.zip" in done.stdout, done.stderr


@pytest.fixture
def cdn(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The empty folder from which a local server stands in for the CDN."""
    folder = tmp_path / "cdn"
    folder.mkdir()
    handler = partial(site.StaticFileHandler, directory=str(folder))
    with ThreadingHTTPServer((site.HOST, 0), handler) as host:
        threading.Thread(target=host.serve_forever, args=(0.01,), daemon=True).start()
        monkeypatch.setattr(downloads, "CDN_URL", f"http://{site.HOST}:{host.server_port}")
        yield folder
        host.shutdown()


def test_downloads_runtime_without_npm(cdn: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setenv("PATH", str(tmp_path / "empty"))
    package = downloads.NpmPackage("tool", "1.0", "", {"src/a.mjs": hashlib.sha256(b"right").hexdigest()})
    offered = cdn / "tool@1.0/src/a.mjs"
    offered.parent.mkdir(parents=True)

    offered.write_bytes(b"wrong")
    with pytest.raises(downloads.PackageUnavailableError):
        downloads.unpack_package(package, tmp_path)
    assert not (tmp_path / "a.mjs").exists()

    offered.write_bytes(b"right")
    downloads.unpack_package(package, tmp_path)
    assert (tmp_path / "a.mjs").read_bytes() == b"right"

    offered.unlink()
    (tmp_path / "again").mkdir()
    downloads.unpack_package(package, tmp_path / "again")
    assert (tmp_path / "again/a.mjs").read_bytes() == b"right"


@pytest.mark.wording
@pytest.mark.usefixtures("cdn")
def test_runtime_download_errors_give_hints(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    npm = tmp_path / "bin" / "npm"
    npm.parent.mkdir()
    monkeypatch.setenv("PATH", str(npm.parent))
    without = CliRunner().invoke(commands, ["simulate", "--export", str(tmp_path / "site")])
    assert without.exit_code == 1
    assert f"put the file into {tmp_path / 'loadbalancer'}" in without.output
    npm.write_text("#!/bin/sh\necho 'npm error code ENOTFOUND' >&2\nexit 1\n")
    npm.chmod(0o755)
    offline = CliRunner().invoke(commands, ["simulate", "--export", str(tmp_path / "site")])
    assert "npm cannot download it (code ENOTFOUND). Is there a network?" in offline.output
    npm.write_text('#!/bin/sh\necho other > "$5/pyodide-314.0.8.tgz"\n')
    assert "wrong checksum" in CliRunner().invoke(commands, ["simulate", "--serve"]).output


def test_cache_folder_per_platform() -> None:
    assert downloads.user_cache_dir("win32", {"LOCALAPPDATA": "/data"}) == Path("/data/loadbalancer")
    assert downloads.user_cache_dir("darwin", {}) == Path.home() / "Library" / "Caches" / "loadbalancer"
    assert downloads.user_cache_dir("linux", {"XDG_CACHE_HOME": "/cache"}) == Path("/cache/loadbalancer")


def test_serve_rejects_file_argument() -> None:
    refused = CliRunner().invoke(commands, ["simulate", "majority", "--serve"])
    assert refused.exit_code == 2
    assert "FILE" in refused.output.splitlines()[-1]


@pytest.mark.slow
@pytest.mark.usefixtures("package")
def test_export_can_omit_solutions(tmp_path: Path) -> None:
    for options, shown in (([], True), (["--no-solutions"], False)):
        CliRunner().invoke(commands, ["simulate", "--export", str(tmp_path), *options])
        with zipfile.ZipFile(tmp_path / "simulator.zip") as archive:
            packed = b"".join(map(archive.read, archive.namelist())).decode()
        offered = "".join(path.read_text() for path in tmp_path.glob("*.json"))
        stories = {story["name"] for story in json.loads((tmp_path / "stories.json").read_text())}
        assert ("stale-read" in stories, "election" in stories) == (shown, True)
        for name in ("Solution", "Abd", "Majority", "WriteAll", "GossipCounter"):
            assert (f"class {name}(" in packed, f"class {name}(" in offered) == (shown, shown)
