"""`.ci/run` has its own list of the groups, because it checks its arguments before it installs Python."""

import re

from analysis import CHECKOUT
from tests.support.groups import GROUPS


def read_groups(variable):
    script = (CHECKOUT / ".ci" / "run").read_text()
    (names,) = re.findall(rf"^{variable}=\((.*)\)$", script, re.MULTILINE)
    return names.split()


def test_ci_knows_every_group():
    assert sorted(read_groups("PYTEST_GROUPS")) == sorted(GROUPS)


def test_plain_run_compiles_the_data_path_but_not_the_image():
    assert "compiled" in read_groups("PLAIN_GROUPS")
    assert "compiled-image" not in read_groups("PLAIN_GROUPS")
    assert "compiled-image" in read_groups("ALL_GROUPS")
