"""Builds and serves the simulator's web page as a static site.

Any static file host can serve the site, and it needs no other network access.
"""

import ast
import contextlib
import json
import shutil
import tempfile
import tomllib
import zipfile
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import click

import analysis
import server
from analysis.simulation import algorithm as algorithms
from analysis.simulation import exercises, replay
from analysis.simulation.exercises import task
from analysis.simulation.page import ace_editor, downloads, pyodide_runtime

STATIC_DIR = Path(__file__).parent / "static"
HOST, DEFAULT_PORT = "127.0.0.1", 8470
"""The default port is fixed because the browser stores saved code per origin."""
EXAMPLE_SOURCE = '''"""A first algorithm: a node keeps what its clients write, and tells no other node."""

from analysis.simulation import Register


class Mine(Register):
    def read(self):
        return self.storage.get("value")

    def write(self, value):
        self.storage["value"] = value
'''
BUNDLED_PACKAGES = ((analysis, "simulation"), (server, ""), (click, ""))
"""The packages to bundle for the browser, each with the subpackage to include (empty for all)."""


def build(folder: Path, *, solutions: bool = True) -> None:
    """Write the site to a directory, overwriting existing files.

    Args:
        solutions: Whether to include the reference solutions and the built-in algorithms that solve
            exercises. A story that runs such an algorithm is left out with it.

    Raises:
        PackageUnavailableError: Pyodide or the editor could not be obtained.
        OSError: The directory is not writable.
    """
    pyodide_runtime.unpack_pyodide(folder / "python")
    downloads.unpack_package(ace_editor.ACE, folder / "ace")
    for path in STATIC_DIR.iterdir():
        shutil.copyfile(path, folder / ("index.html" if path.name == "page.html" else path.name))

    ladder = exercises.load_exercises()
    solution_paths = {
        name: algorithms.BUILTIN_DIR.parent / exercise.solution for name, exercise in ladder.items()
    }
    hidden = set() if solutions else {*solution_paths.values(), algorithms.BUILTIN_DIR / "abd.py"}
    tasks = [
        {
            "name": name,
            **{field: getattr(exercise, field) for field in ("why", "hints", "start", "options")},
            "text": task.describe_task(name),
            "rules": task.list_rules(exercise),
            "solution": solution_paths[name].read_text(encoding="utf-8") if solutions else None,
        }
        for name, exercise in ladder.items()
    ]
    starters = [
        starter
        for starter in list_starter_algorithms()
        if algorithms.BUILTIN_DIR / f"{starter['name']}.py" not in hidden
    ]
    offered = {starter["name"] for starter in starters}
    stories = [story for story in load_stories() if all(run["algorithm"] in offered for run in story["runs"])]

    (folder / "replay.json").write_text(json.dumps(replay.build_template()), encoding="utf-8")
    (folder / "stories.json").write_text(json.dumps(stories), encoding="utf-8")
    (folder / "algorithms.json").write_text(json.dumps(starters), encoding="utf-8")
    (folder / "exercises.json").write_text(json.dumps(tasks), encoding="utf-8")

    with zipfile.ZipFile(folder / "simulator.zip", "w", zipfile.ZIP_DEFLATED) as archive:
        for package, part in BUNDLED_PACKAGES:
            package_dir = Path(str(package.__file__)).parent
            for path in sorted({package_dir / "__init__.py", *(package_dir / part).rglob("*")}):
                if path.suffix in (".py", ".toml") and path not in hidden:
                    archive.write(path, path.relative_to(package_dir.parent).as_posix())


def list_starter_algorithms() -> list[dict[str, str]]:
    """Return the name, summary and source code of each algorithm that the editor offers."""
    paths = [algorithms.BUILTIN_DIR / f"{name}.py" for name in algorithms.list_builtin_algorithms()]
    sources = {"example": EXAMPLE_SOURCE, **{path.stem: path.read_text(encoding="utf-8") for path in paths}}
    return [{"name": name, "promise": _extract_summary(code), "code": code} for name, code in sources.items()]


def load_stories() -> list[dict[str, Any]]:
    """Return the guided stories. `stories.toml` describes their format."""
    text = Path(__file__).with_name("stories.toml").read_text(encoding="utf-8")
    return [{"name": name, **story} for name, story in tomllib.loads(text).items()]


def _extract_summary(code: str) -> str:
    return (ast.get_docstring(ast.parse(code)) or "").partition("\n\n")[0].replace("\n", " ")


class StaticFileHandler(SimpleHTTPRequestHandler):
    """Serves files with the MIME types that browsers require, regardless of the Windows registry."""

    extensions_map = {  # noqa: RUF012 - the library's own form
        **SimpleHTTPRequestHandler.extensions_map,
        ".js": "text/javascript",
    }

    def end_headers(self) -> None:
        # Every release serves the same names on the same port. Without this header, a browser may combine
        # cached scripts of an earlier release with new ones.
        self.send_header("Cache-Control", "no-cache")
        super().end_headers()

    def log_message(self, format: str, *args: object) -> None:
        """Suppress the request log."""


def serve(port: int | None, *, solutions: bool = True) -> None:
    """Print the site's URL and serve it until Ctrl-C.

    Args:
        port: Port on 127.0.0.1, or 0 for any free port. None tries the default port, then any free port.
        solutions: See `build`.

    Raises:
        PackageUnavailableError: Pyodide or the editor could not be obtained.
        OSError: The port is in use.
    """
    with tempfile.TemporaryDirectory() as folder:
        build(Path(folder), solutions=solutions)
        handler = partial(StaticFileHandler, directory=folder)
        try:
            listener = ThreadingHTTPServer((HOST, DEFAULT_PORT if port is None else port), handler)
        except OSError:
            if port is not None:
                raise
            listener = ThreadingHTTPServer((HOST, 0), handler)
        with listener, contextlib.suppress(KeyboardInterrupt):
            click.echo(f"Open http://{HOST}:{listener.server_port}/ (Ctrl-C ends it)")
            listener.serve_forever()
