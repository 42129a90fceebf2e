"""Reads as much of a shell's syntax as it takes to find the words, lines and last program of a command.

The reference is the chapter "Shell Command Language" of POSIX. No I/O.
"""

import re
from collections.abc import Callable, Iterator

QUOTED = re.compile(
    r"""
    \\.
    | '[^']*'
    | "(?: \\. | \$\( (?:[^()] | \([^()]*+\))*+ \) | [^"\\] )*+"    # a $(…) in it may have further quotes
    | \$\{ [^{}]*+ \}
    """,
    re.VERBOSE | re.DOTALL,
)
"""Matches a part of a word in which spaces and operators have no effect."""

_HERE_DOCUMENT = r"""(?<!<) <<-?[ \t]*['"\\]?(?P<end>[A-Za-z_]\w*+) .*? (?:\n\t*(?P=end)(?=\n) | \Z)"""

_LEXEME = re.compile(
    rf"{QUOTED.pattern} | {_HERE_DOCUMENT} | `[^`]*` | && | \|\| | [<>]& | \w+ | [^ \t\r\n]",
    re.VERBOSE | re.DOTALL,
)
_GAP_OR_WORD = re.compile(
    rf"(?P<gap>(?>[ \t\r\n] | \\\n | \#[^\n]*)++) | (?:{_LEXEME.pattern})+", re.VERBOSE | re.DOTALL
)
"""A gap consists of spaces, line breaks and comments. An operator is a word, or a part of one."""

_COMMENT_OR_CONTINUATION = re.compile(r"(#[^\n]*)|\\\n")

_ENDS_OF_WORD = frozenset({" ", "\n", "&&", "||", "<&", ">&", *";&|<>)"})

_ASSIGNMENT = re.compile(r"[A-Za-z_]\w*=")
_PROGRAM = re.compile(r"""[\w./~$"'][^<>]*""")
_SHELL_WORD = re.compile(
    r"""
    [.:] | alias | break | case | cd | command | continue | do | done | elif | else | esac | eval | exec
    | exit | export | fi | for | if | read | readonly | return | set | shift | source | then | time | trap
    | ulimit | umask | unset | until | wait | while
    """,
    re.VERBOSE,
)


def list_words(command: str) -> list[str]:
    """Return the words of a command as they are written, with their quotes."""
    return [match[0] for match in _GAP_OR_WORD.finditer(command) if not match["gap"]]


def list_gaps(command: str) -> list[str]:
    """Return the text between the words of a command."""
    return [match[0] for match in _GAP_OR_WORD.finditer(command) if match["gap"]]


def replace_words(command: str, replace: Callable[[str], str]) -> str:
    return _GAP_OR_WORD.sub(lambda match: match["gap"] or replace(match[0]), command)


def split_lexemes(word: str) -> list[str]:
    """Return the parts of a word. Quoted text is one part, and so is each operator or unclosed quote."""
    return [match[0] for match in _LEXEME.finditer(word)]


def is_assignment(word: str) -> bool:
    """Return whether a shell would take a word for a variable assignment."""
    return _ASSIGNMENT.match(word) is not None


def is_shell_word(word: str) -> bool:
    """Return whether a word is a keyword or a built-in command of a shell, and thus no program."""
    return _SHELL_WORD.fullmatch(word) is not None


def join_lines(command: str) -> str:
    """Join each line that ends with a backslash to the next, and each that starts with `-` to the last."""

    def join(match: re.Match[str]) -> str:
        if not match["gap"]:
            return "".join(lexeme for lexeme in split_lexemes(match[0]) if lexeme != "\\\n")
        if "\n" in match[0] and command.startswith("-", match.end()):
            return " "
        return _COMMENT_OR_CONTINUATION.sub(r"\1", match[0])

    return _GAP_OR_WORD.sub(join, command)


def has_several_lines(command: str) -> bool:
    """Return whether a line break ends one command, and another follows."""
    return any(lexeme == "\n" for lexeme, _ in _iter_lexemes(command))


def has_continued_line(command: str) -> bool:
    """Return whether a line ends with a backslash outside quotes."""
    return "\\\n" in QUOTED.findall(command.replace("\r\n", "\n"))


def has_comment(command: str) -> bool:
    """Return whether a word starts with a `#` outside quotes."""
    return "#" in "".join(list_gaps(command))


def insert_exec(command: str) -> str:
    """Make the last program replace the shell, if that is possible.

    Otherwise the shell would get a container's SIGTERM, and its exit would kill the program.
    """
    position = _find_last_program(command)
    return command if position is None else f"{command[:position]}exec {command[position:]}"


def ends_in_background(command: str) -> bool:
    """Return whether a shell would exit without waiting for its last program."""
    lexemes = [lexeme for lexeme, _ in _iter_lexemes(command) if lexeme != " "]
    return lexemes[-1:] == ["&"]


def spell_out_redirections(command: str) -> str:
    """Replace Bash's `&> FILE` with `> FILE 2>&1`, and likewise `&>>`.

    Debian's `sh` takes that `&` for the end of a command, and reports success without waiting for it.
    """
    edits: list[tuple[int, int, str]] = []
    depth, has_file = 0, None
    for lexeme, position in (*_iter_lexemes(command), (" ", len(command))):
        if has_file and not depth and lexeme in _ENDS_OF_WORD:
            edits.append((position, position, " 2>&1 "))
            has_file = None

        if has_file is not None:
            depth += (lexeme == "(") - (lexeme == ")")
            has_file = has_file or lexeme not in (" ", ">")
        elif lexeme == "&" and command.startswith(">", position + 1):
            edits.append((position, position + 1, " "))
            depth, has_file = 0, False

    for start, end, text in reversed(edits):
        command = command[:start] + text + command[end:]
    return command


def _iter_lexemes(command: str) -> Iterator[tuple[str, int]]:
    """Yield each lexeme and its position. A gap is a line break if it separates commands, else a space."""
    previous = ""
    for piece in _GAP_OR_WORD.finditer(command):
        if piece["gap"]:
            is_between = previous not in ("", "&&", "||", "|") and piece.end() < len(command)
            yield "\n" if is_between and "\n" in piece[0] else " ", piece.start()
            continue

        for lexeme in _LEXEME.finditer(command, *piece.span()):
            previous = lexeme[0]
            yield previous, lexeme.start()


def _find_last_program(command: str) -> int | None:
    """Return the position of the program that a shell command runs last, or None if it does not end with a
    simple command, or if the shell is needed afterwards.
    """
    words: dict[int, str] = {}
    """The words of the last command so far, by position."""
    depth, start, is_simple = 0, None, True
    for lexeme, position in _iter_lexemes(command):
        if lexeme == "(":
            depth += 1
        elif lexeme == ")":
            depth = max(depth - 1, 0)  # A pattern of `case` has no opening parenthesis.

        if depth or lexeme not in (" ", "\n", "&&", "||", ";", "&", "|"):
            start = position if start is None else start
            words[start] = words.get(start, "") + lexeme
            continue

        start = None
        if lexeme != " ":
            # A trap needs the shell, and so does a function, which the last command may call.
            if any(word in ("trap", "function") or word.endswith(("()", "(){")) for word in words.values()):
                return None
            words, is_simple = {}, lexeme != "|"

    # Bash's `[[ … ]]` and the first line of a here-document may contain operators.
    if not is_simple or any(word == "]]" or "<<" in word.replace("<<<", "") for word in words.values()):
        return None

    for position, word in words.items():
        if not is_assignment(word):
            return position if _PROGRAM.fullmatch(word) and not is_shell_word(word) else None
    return None
