"""Finds exclusions that do not exclude what they plainly name. No I/O.

Such a pattern is refused and not honored, because a guess could remove files that a running site needs.
"""

import json
import posixpath
import re
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

from loadbalancer.util.lazy_imports import pathspec


def check_exclusions(
    patterns: Sequence[str], top: Path, selected: Collection[str], excluded: Collection[str]
) -> Iterator[str]:
    """Yield a problem for each pattern that misses a selected file because of its syntax.

    Args:
        top: The absolute path of the folder.
        selected: The paths that are uploaded.
        excluded: The paths that the patterns have excluded.
    """
    # The user has asked for the files that an exception names.
    exceptions = [pattern for pattern in patterns if pattern.startswith("!")]

    for pattern in patterns:
        if pattern in exceptions or _find_match([pattern], excluded):
            continue

        for reading in _list_readings(pattern, top):
            if reading != [pattern] and (path := _find_match([*reading, *exceptions], selected)):
                yield (
                    f"the exclusion {_quote(pattern)} matches nothing, so {path} would be uploaded; write "
                    f"{_quote(reading)}, or if the site needs that file, remove the exclusion"
                )
                break


def _quote(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)


def _list_readings(pattern: str, top: Path) -> Iterator[list[str]]:
    """Yield what the pattern may mean to another tool, in the syntax of `.gitignore`."""
    for words in ([pattern.strip()], re.findall(r"[^\s,;|]+", pattern)):
        yield [_respell_path(word, top) for word in words]

    if braces := re.fullmatch(r"([^{]*)\{([^}]*)\}(.*)", pattern):
        yield [_respell_path(braces[1] + choice + braces[3], top) for choice in braces[2].split(",")]

    if re.search(r"^\^|\$$|\\\.|/\.\*", pattern):
        glob = pattern.removesuffix("$").replace(".*", "*").replace("\\.", ".")
        yield [f"/{glob.lstrip('^/')}" if glob.startswith("^") else f"*{glob.lstrip('*')}"]

    yield [pattern.lower()]
    yield [re.sub(r"[\[\]#]", r"\\\g<0>", pattern)]


def _respell_path(word: str, top: Path) -> str:
    path = word.strip("'\"").replace("\\", "/")
    normalized = posixpath.normpath(path)

    # The path may start outside the folder, as the other paths of a project's file do.
    for start in range(len(top.parts)):
        prefix = Path(*top.parts[start:]).as_posix()
        if normalized.startswith(f"{prefix}/"):
            return normalized.removeprefix(prefix)
    return f"/{normalized}" if path.startswith("./") else normalized


def _find_match(patterns: list[str], paths: Collection[str]) -> str | None:
    try:
        spec = pathspec.GitIgnoreSpec.from_lines(patterns)
    except (ValueError, re.error):
        return None
    return next(filter(spec.match_file, paths), None)
