"""The rule that decides whether a command gets a shell. No I/O.

A backend only splits a command into words, and expands `REPLICA_VARIABLE`. So a command that needs more is
rewritten to a call of `/bin/sh` when it arrives, and is stored that way. A stored command is never rewritten,
and thus keeps its arguments.

A plain command gets no shell, because an image may have none, or may pass the words to its `ENTRYPOINT`.
"""

import re
import shlex

from loadbalancer.config.values.shell_syntax import (
    QUOTED,
    ends_in_background,
    has_comment,
    has_several_lines,
    insert_exec,
    is_assignment,
    join_lines,
    list_words,
    replace_words,
    spell_out_redirections,
    split_lexemes,
)

MAX_COMMAND_LENGTH = 30_000

REPLICA_VARIABLE = re.compile(
    r"\$(?:(PORT|HOSTNAME|SERVER_ID|SERVER_NUMBER)\b|\{(PORT|HOSTNAME|SERVER_ID|SERVER_NUMBER)\})"
)
"""Matches the references that a backend expands itself."""

SHELL_CALL = re.compile(
    r"""
    (?<![^\s/])
    (?: (?:ba|da|a|z|k)?sh (?:\s+-\S+ (?:\s+[a-z]+)?){0,4}? | (?:su|runuser) (?:\s+\S+){0,4}? )
    \s+-[a-z]*c[a-z]*\s
    """,
    re.VERBOSE,
)
"""Matches the place where a command starts a shell of its own."""

_SHELL_FOR_LINE = "/bin/sh -c"
_SHELL_FOR_SCRIPT = "/bin/sh -euc"
_SHELL_FOR_WORDS = "/bin/sh -o errexit -o nounset -c"
"""This means the same as `_SHELL_FOR_SCRIPT`. It is spelled out so that `has_implied_shell` recognizes it."""

_BASH_IF_PRESENT = 'command -v bash >/dev/null && exec bash --norc -c "$0"; eval "$0"'

_OPERATOR = re.compile(
    r"""
    && | \|\| | \$\( | `
    | &$
    | >>?(?!=)              # but not the version in django>=5
    | <(?![=0-9])           # nor the one in django<6
    | [|;]
    """,
    re.VERBOSE,
)
_VALUE = re.compile(r"[^|;<>&]*(=|://)")
"""Matches the start of a word such as `--match=a|b` or a URL, in which a single character is usually data."""
_OPERATOR_IN_VALUE = re.compile(r"&&|\|\||\$\(|`|^[^;]*;$")
_EXEC_ACTIONS = frozenset({"-exec", "-execdir", "-ok", "-okdir", "--exec", "--exec-batch"})
"""The arguments of `find` and `fd` that start a command, which a `;` ends."""

_LITERAL_WORD = re.compile(
    r"""
    -                                           # --origin=*
    | .*?://                                    # a URL
    | (?:[\w.]+[:=])* \[[\da-f.]*:[\da-f.:]*\]  # [::]:80
    | [\w.,\[\]-]+ (?:[<>=!~]=|<) \d            # django>=5
    | [\w.]+:\w+\(                              # app:create_app()
    | ;$                                        # the end of find -exec
    """,
    re.VERBOSE,
)
"""Matches the start of a word whose punctuation is meant for the program."""

_PATTERN = re.compile(r"[*?]|\[[^\[]+\]")
_EXPANSION = re.compile(r"\$[\w{(@*#?$!-]|`|\\[$\n]")
_DOLLAR_AFTER_LETTER = re.compile(r"\\.|\$[A-Za-z_]\w*|(?P<found>[^\W\d_]\$[\w@*#?$!-])")
"""The first two alternatives skip the letters of `\\n$NAME` and `$NAME$NAME`."""
_QUERY = re.compile(r"[^\s<>|;&]*&\w")


def add_shell(command: str, *, may_be_arguments: bool = False) -> str:
    """Return the command line that a backend must run for what a user has written.

    Args:
        may_be_arguments: Whether an `ENTRYPOINT` may get the command, and expect `KEY=value` as its start.

    Raises:
        ValueError: The command is invalid, or a shell would change a word that may be meant literally. The
            message follows the option's name. It never has the word, which may be a secret.
    """
    if len(command) > MAX_COMMAND_LENGTH:
        raise ValueError(f"is longer than {MAX_COMMAND_LENGTH:,} characters; move it into a script")

    text = join_lines(command.replace("\r\n", "\n"))
    if has_unclosed_quote(text):
        raise ValueError("has an unclosed quote")
    if not (words := list_words(text)):
        raise ValueError("must name a program")

    # A stored command already has its shell.
    if ends_in_background(shlex.split(words[-1])[0] if _is_one_script(words) else text):
        raise ValueError("ends with &, so its program would be stopped before it has finished; remove the &")

    has_operator = _has_operator(words) or (is_assignment(words[0]) and not may_be_arguments)
    if not (has_operator or needs_shell(text)):
        return command if text.split() == command.split() else text

    if any(_QUERY.match(_mask(word).partition("://")[2]) for word in words if "\n" not in word):
        raise ValueError("has a URL with &, at which a shell would end it; put it in quotes")
    if has_operator:
        shell = _SHELL_FOR_SCRIPT if has_several_lines(text) else _SHELL_FOR_LINE
        return f"{shell} {shlex.quote(_prepare_script(text))}"

    _refuse_ambiguous_words(words)
    return f"{_SHELL_FOR_WORDS} {shlex.quote(_prepare_script(replace_words(text, _escape_literal_word)))}"


def add_procfile_shell(line: str) -> str:
    """Return the command line for a line of a Procfile, which is written for Heroku's Bash."""
    is_plain = re.fullmatch(r"[\w ./:=,@%+'\"-]+", REPLICA_VARIABLE.sub("_", line))
    script = _prepare_script(line)
    return shlex.join(["/bin/sh", "-c", *([] if is_plain and script != line else [_BASH_IF_PRESENT]), script])


def needs_shell(command: str) -> bool:
    """Return whether a command has syntax that only a shell understands."""
    command = join_lines(command)
    words = list_words(command)
    if _has_operator(words) or has_several_lines(command) or has_comment(command):
        return True

    # The variables in `sh -c "…"` are meant for that shell.
    has_own_shell = SHELL_CALL.search(" ".join(map(_mask, words))) is not None
    return any(_is_expanded(word, ignores_quotes=has_own_shell) for word in words)


def has_implied_shell(command: str) -> bool:
    """Return whether `add_shell` has added a shell to a command without an operator."""
    return command.startswith(_SHELL_FOR_WORDS)


def has_shell_comment(command: str) -> bool:
    """Return whether the shell that `add_shell` has added would drop the end of a single line."""
    if not command.startswith((_SHELL_FOR_LINE, _SHELL_FOR_WORDS)):
        return False

    script = shlex.split(command)[-1]
    return has_comment(script) and not has_several_lines(script)


def has_unclosed_quote(command: str) -> bool:
    return any(lexeme in ("'", '"') for word in list_words(command) for lexeme in split_lexemes(word))


def _is_one_script(words: list[str]) -> bool:
    return words[:-1] in (["/bin/sh", "-c"], ["sh", "-c"])


def _prepare_script(text: str) -> str:
    # A backend expands its variables first, and would turn `$NAME$PORT` into `$NAME80`.
    text = re.sub(rf"\$([A-Za-z_]\w*)(?={REPLICA_VARIABLE.pattern})", r"${\1}", text)
    return insert_exec(spell_out_redirections(text))


def _mask(word: str) -> str:
    return QUOTED.sub("_", word)


def _mask_literal_text(word: str, *, ignores_quotes: bool = False) -> str:
    """Like `_mask`, but keep the parts in which a shell would expand a variable."""
    kept = "$" if ignores_quotes else '$"'
    return QUOTED.sub(lambda match: match[0] if match[0][0] in kept else "_", REPLICA_VARIABLE.sub("_", word))


def _has_operator(words: list[str]) -> bool:
    is_in_exec = False
    for word in map(_mask, words):
        if is_in_exec and word == ";":
            is_in_exec = False
        elif word in _EXEC_ACTIONS:
            is_in_exec = True
        elif (_OPERATOR_IN_VALUE if _VALUE.match(word) else _OPERATOR).search(word):
            return True
    return False


def _is_expanded(word: str, *, ignores_quotes: bool) -> bool:
    if word.startswith("~") or _EXPANSION.search(_mask_literal_text(word, ignores_quotes=ignores_quotes)):
        return True
    masked = _mask(word)
    return _PATTERN.search(masked) is not None and not _LITERAL_WORD.match(masked)


def _refuse_ambiguous_words(words: list[str]) -> None:
    for word in words:
        if word == "*":
            raise ValueError(
                "has a lone *, which a shell would replace with file names; put it in quotes, or write ./* "
                "for the files"
            )
        if any(match["found"] for match in _DOLLAR_AFTER_LETTER.finditer(_mask_literal_text(word))):
            raise ValueError(
                "has a $ inside a word, which a shell would take for a variable; put that word in single "
                "quotes, or write ${NAME} for a variable"
            )


def _escape_literal_word(word: str) -> str:
    """Make a word such as `django>=5` mean the same in a shell as in a plain command."""
    if not _LITERAL_WORD.match(_mask(word)):
        return word
    return "".join(f"\\{lexeme}" if lexeme in {*"<>|;&()"} else lexeme for lexeme in split_lexemes(word))
