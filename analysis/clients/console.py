"""A prompt above which another thread can print lines, without disturbing what the user is typing."""

import sys
from contextlib import suppress
from types import ModuleType

import click

ERASE_LINE = "\r\x1b[K"


class Console:
    """Reads commands and prints news. Without a terminal or `readline`, the news is simply appended."""

    def __init__(self) -> None:
        self._visible_prompt = ""
        self._readline: ModuleType | None = None

        if sys.stdin.isatty() and sys.stdout.isatty():
            with suppress(ImportError):
                import readline

                self._readline = readline

    def read_line(self, prompt: str) -> str:
        """Return the next line that is not empty. Raise `click.Abort` after Ctrl-C or Ctrl-D."""

        def on_prompt() -> None:
            self._visible_prompt = prompt

        # Until this hook runs, the buffer of `readline` still holds the previous command.
        if self._readline is not None:
            self._readline.set_startup_hook(on_prompt)

        try:
            while not (line := input(prompt)):
                pass
        except (KeyboardInterrupt, EOFError):
            raise click.Abort from None
        finally:
            self._visible_prompt = ""
        return line

    def print_line(self, line: str) -> None:
        """Print a line, and then restore the prompt with the unfinished command."""
        text = click.style(line, dim=True) + "\n"
        if self._readline is not None and (prompt := self._visible_prompt):
            text = ERASE_LINE + text + prompt + self._readline.get_line_buffer()
        click.echo(text, nl=False, err=self._readline is None)
