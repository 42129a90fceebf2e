"""Runs a routing file: a user's Python file for `--ring` or `--policy`.

The settings store the file's source. All proxy processes therefore run the same code, and a restart or a
rollback does not need the file. Modules that it imports are not stored. Under `make run`, it can import one
from the clone's root, which is on Python's import path, but under Compose it cannot.

A policy file runs once for its test calls, and once more in each process that routes with it.
"""

import itertools
import sys
import traceback
import zlib
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import PurePath
from types import CodeType, ModuleType
from typing import Any

MAX_DETAIL_LENGTH = 300

_module_numbers = itertools.count(1)


def format_safely(convert: Callable[[object], str], value: object) -> str:
    """Apply `str` or `repr` to an object of a routing file, whose own method for that may fail too."""
    try:
        return convert(value)
    except BaseException:
        return f"<unprintable {type(value).__name__}>"


class RoutingFileError(ValueError):
    """The code of a routing file has failed.

    Args:
        line: The line at fault, or None if it is unknown.
        problem: The kind of mistake, such as the name of an exception. It contains nothing from a request.
        detail: The whole description, which may quote values.
        has_key: Whether the code was called with a key. The message then omits the detail, which may quote
            any part of a session cookie or an API key.
    """

    def __init__(
        self, file: "RoutingFile", line: int | None, problem: str, detail: str, *, has_key: bool = False
    ) -> None:
        position = f", line {line}" if line else ""
        self.file = file
        self.summary = f"{file.name}{position}: {problem}"
        """A description that is the same for each repetition of the mistake, and that anyone may see."""
        self.full_message = f"{file.path}{position}: {detail[:MAX_DETAIL_LENGTH]}"
        """The message with the detail. Show it only for a sample key, never for a real request."""
        super().__init__(f"{file.path}{position}: {problem}" if has_key else self.full_message)


@dataclass(frozen=True)
class RoutingFile:
    """The path and the source code of a routing file."""

    path: str
    source: str = field(repr=False)

    @property
    def name(self) -> str:
        return PurePath(self.path).name

    @property
    def checksum(self) -> int:
        """A number that tells the edits of a file apart, and is the same in every process."""
        return zlib.crc32(self.source.encode())

    def check_source(self) -> None:
        """Raise `ValueError` if the source is not meant to be this kind of file. It is not run."""
        raise NotImplementedError

    def compile(self) -> CodeType:
        """Compile the source, or raise `RoutingFileError`."""
        try:
            return compile(self.source, self.path, "exec", dont_inherit=True)
        except SyntaxError as error:
            problem = type(error).__name__
            raise RoutingFileError(self, error.lineno, problem, f"{problem}: {error.msg}") from None
        except (ValueError, RecursionError, MemoryError) as error:
            raise self.explain_exception(error) from None

    def run(self) -> dict[str, Any]:
        """Run the source as a new module and return its global variables, or raise `RoutingFileError`."""
        code = self.compile()

        # `dataclasses`, `typing` and `pickle` look a class's module up by its name. The number keeps each run
        # apart from the others, and a file such as `random.py` from replacing an installed module.
        stem = PurePath(self.path).stem.replace(".", "_")
        module = ModuleType(f"{stem}-{next(_module_numbers)}")
        module.__file__ = self.path
        sys.modules[module.__name__] = module

        try:
            exec(code, vars(module))  # noqa: S102 - the user asks for it
        except BaseException as error:
            sys.modules.pop(module.__name__, None)
            raise self.explain_exception(error) from None
        return vars(module)

    def explain_exception(
        self, error: BaseException, call: str = "", *, has_key: bool = False
    ) -> RoutingFileError:
        """Return the error for an exception, with the last line of this file that its traceback has.

        Args:
            call: The call that has raised the exception, if its arguments help to find the mistake.
            has_key: See `RoutingFileError`.
        """
        frames = traceback.walk_tb(error.__traceback__)
        lines = [line for frame, line in frames if frame.f_code.co_filename == self.path]

        problem = type(error).__name__
        detail = ": ".join(filter(None, (call, problem, format_safely(str, error))))
        return RoutingFileError(self, lines[-1] if lines else None, problem, detail, has_key=has_key)

    def explain_function(
        self, function: object, problem: str, detail: str = "", *, has_key: bool = False
    ) -> RoutingFileError:
        """Return the error for a mistake that has no traceback, with the line that defines the function."""
        code = getattr(getattr(function, "__wrapped__", function), "__code__", None)
        line = code.co_firstlineno if code and code.co_filename == self.path else None
        return RoutingFileError(self, line, problem, detail or problem, has_key=has_key)
