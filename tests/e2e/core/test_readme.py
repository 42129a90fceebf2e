"""The README's examples with process replicas. The tests in `tests/docker` run those that need Compose."""

import json
import re
from pathlib import Path

import pytest

from tests.support.harness import LoadBalancer
from tests.support.readme import ROOT, find_commands, find_examples, run_console_examples, run_in_shell


@pytest.mark.parametrize("requests", [300, pytest.param(10_000, marks=pytest.mark.long)])
def test_commands_print_what_is_shown(requests: int) -> None:
    with LoadBalancer("--backend", "process") as lb:
        run_console_examples(lb.port, requests)
        assert lb.call("GET", "/lb/").status == 200


def test_whole_application_deploys_and_rolls_back(tmp_path: Path) -> None:
    (table,) = find_examples("toml")
    (tmp_path / "lb.toml").write_text(table)
    (tmp_path / "index.html").write_text("Version 1\n")
    pages = []
    with LoadBalancer("--backend", "process", "--empty", replicas=None) as lb:
        for command in find_commands("loadbalancer up  "):
            run_in_shell(command, lb.port, tmp_path)
            pages.append(lb.call("GET", "/").body)
        assert pages == [b"Version 1\n", b"Version 1\n", b"Version 2\n", b"Version 1\n"]
        assert lb.call("GET", "/lb.toml").status == 404
        assert "shop-worker-1" in run_in_shell("loadbalancer status", lb.port)
        assert "cleaning up" in run_in_shell("loadbalancer cron run nightly", lb.port)


def test_pictures_exist() -> None:
    pictures = re.findall(r'src(?:set)?="([^"]+)"', (ROOT / "README.md").read_text())
    assert pictures
    assert all((ROOT / picture).exists() for picture in pictures)


def test_the_sentences_about_the_chart_match_its_data() -> None:
    cases = json.loads((ROOT / "analysis/results/report/a1.json").read_text())["result"]["cases"]
    counts = {case["label"]: case["counts"] for case in cases}
    readme = (ROOT / "README.md").read_text()
    assert f"send {max(counts['ring classic']) / 10_000:.0%} of them" in readme
    limits = re.findall(r"within (\d+)%", readme)
    for label, limit in zip(("ring default", "ring default, bounded"), limits, strict=True):
        assert max(abs(count * 3 / 10_000 - 1) for count in counts[label]) <= int(limit) / 100
