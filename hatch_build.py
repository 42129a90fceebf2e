"""Build hook that sets the wheel's version and compiles the data path.

There are two builds. The compiled one has the C extension, and the modules listed in
`loadbalancer/compiled_modules.txt` are compiled with mypyc. It also contains the sources, but Python prefers
the compiled modules. The pure Python build has only the sources. `LOADBALANCER_COMPILE` chooses between them:

- unset or `auto`: compile if this machine can, and otherwise fall back to pure Python;
- `0`: pure Python;
- any other value, such as `1` or `hot`: compile, and fail if that is impossible.

This file must load on older Python versions, because pip checks `requires-python` only afterwards.

Compiled modules follow these rules, so that they are fast and behave like their sources:

- Objects created per request are plain classes. A compiled dataclass is slower than an interpreted one.
- Such a class is marked `acyclic` if it can never be part of a reference cycle. The garbage collector then
  does not track its objects.
- `b"%b%b" % (a, b)` is faster than `join`.
- Constants are `Final`, which avoids a lookup on each use. Tests must not patch functions or constants.
- A name bound by `except … as` has one type per function, because mypyc infers it from the first use.
- A class has no second base from a library, and needs `mypyc_attr` if interpreted classes extend it.
"""

import os
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from itertools import chain
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

ROOT = Path(__file__).parent
PACKAGE = "loadbalancer/__init__.py"
VERSION = re.compile(r'(?<=^__version__ = ")[^"]+', re.MULTILINE)
EXTENSION = "loadbalancer.net._speedups"
MODULE_LIST = "loadbalancer/compiled_modules.txt"

BUILD_FILES = (
    *("Dockerfile.lb", "docker-entrypoint.sh", "hatch_build.py", "LICENSE", "pyproject.toml", "README.md"),
    *("requirements/runtime.lock", "requirements/compile.lock", "requirements/uv.lock"),
)
"""An installation needs these files to build its own image, and to install itself on a server."""

MAX_COMPILER_JOBS = 8
"""A container may see many more cores than it has memory for."""


def version_of_code() -> str:
    """Return the release version, or a version such as `1.1.0.post1500+g1a2b3c4` for an untagged commit.

    `pip install --upgrade git+URL` does nothing unless the version changes. hatch-vcs would need tags,
    which forks and shallow clones lack.
    """
    release: str = VERSION.findall((ROOT / PACKAGE).read_text("utf-8"))[0]
    try:
        if f"v{release}" in _git("tag", "--points-at", "HEAD").split():
            return release
        return f"{release}.post{_git('rev-list', '--count', 'HEAD')}+g{_git('rev-parse', 'HEAD')[:7]}"
    except (OSError, subprocess.CalledProcessError):  # Not a Git clone, as in the image build.
        return release


def _git(*arguments: str) -> str:
    command = ["git", "--git-dir", str(ROOT / ".git"), *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()


def _list_compiled_modules() -> list[str]:
    lines = (ROOT / MODULE_LIST).read_text("utf-8").splitlines()
    return [line for line in lines if line and not line.startswith("#")]


def _get_choice() -> str:
    return os.environ.get("LOADBALANCER_COMPILE") or "auto"


def _should_compile() -> bool:
    return _can_compile() if _get_choice() == "auto" else _get_choice() != "0"


@cache
def _can_compile() -> bool:
    """Return whether this is a supported interpreter, with its headers and a working C compiler."""
    compiler = os.environ.get("CC") or sysconfig.get_config_var("CC")
    if not compiler or sys.implementation.name != "cpython" or sysconfig.get_config_var("Py_GIL_DISABLED"):
        return False
    try:
        command = [*shlex.split(compiler), f"-I{sysconfig.get_path('include')}", "-fsyntax-only", "-xc", "-"]
        subprocess.run(command, input=b"#include <Python.h>\n", capture_output=True, check=True)
    except (OSError, ValueError, subprocess.CalledProcessError):
        return False
    return True


class WheelHook(BuildHookInterface[Any]):
    """Adds the version, the compiled modules and the build files of the image to a wheel."""

    def dependencies(self) -> list[str]:
        """Return the build requirements in addition to hatchling."""
        return list(self.config["compiler"]) if _should_compile() else []

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Generate the extra files of the wheel. An editable install uses the sources directly."""
        self._folder = tempfile.TemporaryDirectory()
        if version == "editable":
            return
        built = Path(self._folder.name, "built")
        if _should_compile() and self._try_compile(built):
            build_data["infer_tag"] = True
            build_data["pure_python"] = False
        elif _get_choice() == "auto":
            self.app.display_warning(
                "The data path is not compiled, so it will run as pure Python, which is slower. "
                "Compiling needs CPython with its headers, and gcc or clang."
            )
        (built / PACKAGE).parent.mkdir(parents=True, exist_ok=True)
        source = (ROOT / PACKAGE).read_text("utf-8")
        (built / PACKAGE).write_text(VERSION.sub(self.metadata.version, source), "utf-8")
        for path in built.rglob("*"):
            if path.is_file():
                build_data["force_include"][str(path)] = str(path.relative_to(built))
        for name in BUILD_FILES:
            if (ROOT / name).exists():  # The wheel in the image itself is built without some.
                build_data["force_include"][str(ROOT / name)] = f"loadbalancer/_bundled/image/{name}"

    def _try_compile(self, built: Path) -> bool:
        """Compile into `built`, and return whether that succeeded. A failure leaves nothing there.

        The work runs in a child process, because mypyc exits on errors and may run out of memory.
        """
        command = [sys.executable, "-P", __file__, str(built), *_list_compiled_modules()]
        if subprocess.run(command, cwd=self.root).returncode == 0:
            return True
        if _get_choice() != "auto":
            raise RuntimeError(
                "compiling the data path failed; unset LOADBALANCER_COMPILE to fall back to pure Python"
            )
        if built.exists():
            shutil.rmtree(built)
        return False

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        """Remove the temporary build directory."""
        self._folder.cleanup()


def _declare_unoptimized(work: Path) -> str:
    """Return C declarations that keep gcc from optimizing the top level of each module. That code runs only
    once, but it is a seventh of all that mypyc generates.
    """
    headers = "".join(path.read_text("utf-8") for path in work.glob("__native_internal*.h"))
    functions = re.findall(r"char CPyDef_\w*__top_level__\(void\)", headers)
    declarations = "".join(f'{function} __attribute__((optimize("O0")));\n' for function in functions)
    return f"#ifndef __clang__\n{declarations}#endif\n"


def _compile(built: Path, modules: list[str]) -> None:
    """Compile the C extension, and each module as a separate C file, in parallel.

    A single C file takes twice as long on two cores and runs no faster. `-O2` takes a third longer and does
    not help the modules either, because they spend most of their time inside the interpreter's own functions.
    """
    from mypyc.build import mypycify
    from setuptools import Distribution, Extension  # type: ignore[import-untyped]
    from setuptools.command.build_ext import build_ext  # type: ignore[import-untyped]

    work = str(built.with_name("work"))
    # Ignore the project's mypy settings, because the dependencies that provide types are not installed.
    options = ["--config-file=", "--ignore-missing-imports", "--follow-imports=silent", f"--cache-dir={work}"]
    extensions = mypycify(
        [*options, *modules], opt_level="1", debug_level="0", target_dir=work, multi_file=True
    )
    # Warnings about generated code take time to find, and are no reason to fail. The other flags make calls
    # between modules direct.
    flags = [*extensions[0].extra_compile_args, "-w", "-Wno-error", "-fvisibility=hidden", "-fno-plt"]
    for extension in extensions:
        extension.extra_compile_args = flags
    source = EXTENSION.replace(".", "/") + ".c"
    extensions.append(Extension(EXTENSION, [source], extra_compile_args=["-O2", "-g0", "-fno-plt"]))
    jobs = min(os.cpu_count() or 1, MAX_COMPILER_JOBS)

    class ParallelBuildExt(build_ext):  # type: ignore[misc]
        def build_extensions(self) -> None:
            compile_serially = self.compiler.compile
            # More than a hundred files include this header, so it is precompiled. That fails for universal
            # binaries on macOS, which then read the header itself.
            header = Path(work, "first.h")
            header.write_text("#include <Python.h>\n" + _declare_unoptimized(Path(work)))
            folders = [f"-I{folder}" for folder in self.include_dirs]
            subprocess.run([*self.compiler.compiler_so, *folders, *flags, header, "-o", f"{header}.gch"])

            def compile_all(sources: list[str], **options: Any) -> list[str]:
                if sources != [source]:
                    options["extra_preargs"] = ["-include", str(header)]
                # The largest files start first, so that no core is idle at the end.
                by_size = sorted(sources, key=os.path.getsize, reverse=True)
                with ThreadPoolExecutor(jobs) as pool:
                    objects = pool.map(lambda path: compile_serially([path], **options), by_size)
                    return [*chain.from_iterable(objects)]

            self.compiler.compile = compile_all
            super().build_extensions()

    command = ParallelBuildExt(Distribution({"name": "loadbalancer", "ext_modules": extensions}))
    command.build_lib, command.build_temp = str(built), work
    command.parallel = jobs
    command.ensure_finalized()
    command.run()


if __name__ == "__main__":
    _compile(Path(sys.argv[1]), sys.argv[2:])
