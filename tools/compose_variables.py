"""Adds the variables of new options to `docker-compose.yml`. Run it as `python -m tools.compose_variables`.

Compose passes a variable from the shell to a container only if the file names it.
"""

import re
from pathlib import Path

from loadbalancer.config.settings import FLAG_OPTIONS, is_repeatable, list_env_names

COMPOSE_FILE = Path(__file__).parent.parent / "docker-compose.yml"

FIXED_VARIABLES = frozenset({"LB_HOST", "LB_PORT"})
"""The image sets these. `LB_PUBLISH` sets the published address instead."""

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
