"""The commands, the ways of not serving, and the comparison of a command's result with a client's."""

import re

COMMANDS = ("up", "deploy", "apply", "rollback", "restore")
"""The commands whose exit status promises that visitors get a certain version."""

FAULTS = ("5xx", "no certificate", "crash", "missing program", "none")
"""The ways in which a version does not serve. Only a Compose project can also have a dead proxy in front."""

_CLAIM = re.compile(r"is serving|is back|keeps serving|^Restored")


def assert_agrees(status: int, output: str, *, gets_target: bool, gets_any: bool) -> None:
    """Assert that a command's result is what a client has got.

    Args:
        output: Both streams. Standard output comes last if the command has succeeded.
        gets_target: Whether the client has got a good response from the version that the command was to run.
        gets_any: Whether it has got one from any version.
    """
    assert status == (0 if gets_target else 1), output
    assert bool(_CLAIM.search(output.splitlines()[-1])) is gets_target, output
    if not gets_target:
        assert not _CLAIM.search(output.replace("No version is serving", "")), output
        assert gets_any or "still serving" not in output, output
