"""Adds the variables of new options to `compose-variables.yml`, which `docker-compose.yml` extends.

Run it as `python -m tools.compose_variables`.
Compose passes a variable from the shell to a container only if the file names it.
"""

import re
from pathlib import Path

from loadbalancer.config.settings import FLAG_OPTIONS, is_repeatable, list_env_names

COMPOSE_FILE = Path(__file__).with_name("compose-variables.yml")

FIXED_VARIABLES = frozenset({"LB_HOST", "LB_PORT", "LB_FLEET"})
"""The image sets the address, and `docker-compose.yml` the fleet. `LB_PUBLISH` is the published address."""

_VARIABLE_LINE = re.compile(r"^      (LB_[A-Z0-9_]+):.*\n", re.MULTILINE)


def add_missing_variables(text: str) -> str:
    """Return the text of the Compose file with a line for each missing variable, after its last variable."""
    lines = [*_VARIABLE_LINE.finditer(text)]
    present = FIXED_VARIABLES | {line[1] for line in lines}
    added = "".join(
        f"      {variable}:{' # one value per line' if is_repeatable(field) else ''}\n"
        for name, field in FLAG_OPTIONS.items()
        for variable in list_env_names(name)
        if variable not in present
    )
    end = lines[-1].end()
    return text[:end] + added + text[end:]


if __name__ == "__main__":
    COMPOSE_FILE.write_text(add_missing_variables(COMPOSE_FILE.read_text(encoding="utf-8")), encoding="utf-8")
