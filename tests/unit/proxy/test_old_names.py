"""The data path keeps its old names in the compiled build too, which runs the tests of this folder."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow


def test_old_name_resolves_in_a_module_that_another_has_loaded():
    program = (
        "import loadbalancer.proxy.core.handler\nfrom loadbalancer.proxy.core.attempt import try_upstream\n"
    )
    subprocess.run([sys.executable, "-c", program], check=True)
