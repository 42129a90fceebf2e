"""Checks that the packages of the tests are installed, before pytest imports any of them.

The fixtures, options and hooks are in `tests/conftest.py`.
"""

import sys
import tomllib
from importlib.metadata import distributions
from itertools import chain
from pathlib import Path

from packaging.requirements import Requirement  # pytest itself depends on this package.

ROOT = Path(__file__).parent

pytest_plugins = ["_hypothesis_pytestplugin", "pytest_asyncio.plugin", "pytest_timeout", "xdist.plugin"]


def list_missing_packages() -> list[str]:
    """Return the packages that the project and its extras require, and that this environment lacks."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    requirements = map(
        Requirement, chain(project["dependencies"], *project["optional-dependencies"].values())
    )

    names = {each.name for each in requirements if each.marker is None or each.marker.evaluate()}
    return sorted(name for name in names if not any(distributions(name=name)))


# A copy without the sources tests an installed package, and has only what its selection of tests needs.
if (ROOT / "hatch_build.py").exists() and (missing := list_missing_packages()):
    others = f" and {len(missing) - 3} more" if len(missing) > 3 else ""
    sys.exit(
        f'The tests need {", ".join(missing[:3])}{others}. Run `pip install -e ".[test]"` or `make test`.'
    )
