"""The manual is right: links and their anchors, pages that the code names, commands, quoted messages."""

import ast
import re
from functools import cache
from pathlib import Path

import click
import pytest

from loadbalancer.cli.commands.root import commands
from tests.support.harness import loadbalancer
from tests.support.releases import RECENT_RELEASES, read_release

ROOT = Path(__file__).parent.parent.parent
PAGES = [
    *ROOT.glob("*.md"),
    ROOT / "server/README.md",
    ROOT / "analysis/README.md",
    ROOT / "tests/README.md",
    *ROOT.glob("docs/**/*.md"),
    ROOT / "analysis/results/report/README.md",
    *ROOT.glob("analysis/results/bench/*.md"),
]
CODE = [
    *(
        path
        for room in ("loadbalancer", "server", "analysis", "tests")
        for path in (ROOT / room).rglob("*.py")
    ),
    *(ROOT.glob("*.yml")),
    ROOT / "Makefile",
]


def prose(page: Path) -> str:
    """The text of a page without its examples."""
    return re.sub(r"^```.*?^```", "", page.read_text(), flags=re.DOTALL | re.MULTILINE)


@cache
def anchors(page: Path) -> set[str]:
    """The anchors that GitHub gives the headings of a page."""
    found: set[str] = set()
    for heading in re.findall(r"^#+ (.+)$", prose(page), re.MULTILINE):
        plain = re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", heading)
        slug = re.sub(r"[^\w\- ]", "", plain.lower()).replace(" ", "-")
        repeated = (f"{slug}-{n}" for n in range(1, 100))
        found.add(slug if slug not in found else next(other for other in repeated if other not in found))
    return found


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_resolve(page: Path) -> None:
    wrong = []
    for link in re.findall(r"\]\(([^)\s]+)\)", re.sub(r"`[^`\n]*`", "", prose(page))):
        if re.match(r"[a-z]+:", link):
            continue
        path, _, anchor = link.partition("#")
        target = (page.parent / path).resolve() if path else page
        if target.suffix == ".py":
            anchor = ""  # The line numbers are checked by `test_core_walkthrough.py`.
        if not target.exists() or (anchor and anchor not in anchors(target)):
            wrong.append(link)
    assert not wrong


def test_index_lists_every_page() -> None:
    index = ROOT / "docs/README.md"
    pages = [page.relative_to(index.parent) for page in ROOT.glob("docs/**/*.md") if page != index]
    assert [page for page in pages if f"]({page})" not in index.read_text()] == []


def test_code_references_existing_pages() -> None:
    for path in CODE:
        for page, anchor in re.findall(r"\b(docs/[\w/-]+\.md)(?:#([\w-]+))?", path.read_text()):
            assert (ROOT / page).exists(), f"{path}: {page}"
            assert not anchor or anchor in anchors(ROOT / page), f"{path}: {page}#{anchor}"


@pytest.mark.slow
@pytest.mark.parametrize("commit", RECENT_RELEASES)
def test_pages_that_a_release_cites_still_exist(commit: str) -> None:
    """An installation has no manual, so its messages send users to today's pages. This holds since 1.13.0."""
    source = "".join(read_release(commit, "loadbalancer/*.py").values())
    cited = set(re.findall(r"""(?:cite_page\(\s*["']docs/|Guide\(\s*")([\w/-]+\.md)#?([\w-]*)""", source))
    assert {("reference/swarm.md", "volumes"), ("reference/health.md", "ejection")} <= cited

    pages = {page: ROOT / "docs" / page for page, _ in cited}
    assert [page for page, path in pages.items() if not path.exists()] == []
    assert [(page, anchor) for page, anchor in cited if anchor and anchor not in anchors(pages[page])] == []


def test_documented_options_exist() -> None:
    context = click.Context(commands)
    found = {name: commands.get_command(context, name) for name in commands.list_commands(context)}
    options = {
        name: {
            option
            for variant in (command, *getattr(command, "commands", {}).values())  # `cron` has subcommands.
            for one in variant.params
            for option in one.opts
        }
        for name, command in found.items()
        if command is not None
    }
    wrong = []
    for page in PAGES:
        text = re.sub(r"\\\n\s*", " ", page.read_text())
        for name, rest in re.findall(r"\bloadbalancer ([a-z]+)( [^`\n]*)", text):
            shown = re.findall(
                r"(?<=\s)--?[a-z][a-z0-9-]*", re.sub(r"'[^']*'|\"[^\"]*\"|\s(#|--\s|\|\s).*", "", rest)
            )
            wrong += [(page.name, name, option) for option in shown if option not in options.get(name, ())]
    assert not wrong


def test_ring_examples_match_output(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    page = (ROOT / "docs/learning/consistent-hashing.md").read_text()
    for name, example in re.findall(r"^```python\n# (\w+\.py)\n(.*?)^```", page, re.DOTALL | re.MULTILINE):
        Path(name).write_text(example)
    shown = re.findall(r"^\$ loadbalancer (ring .*)\n([^`]+)^```", page, re.MULTILINE)
    assert len(shown) == 2
    for command, output in shown:
        assert loadbalancer(*command.split()).stdout == output


@pytest.mark.slow
def test_troubleshooting_quotes_real_messages() -> None:
    nodes = [
        node
        for path in (ROOT / "loadbalancer").rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
    ]
    docstrings = {id(node.value) for node in nodes if isinstance(node, ast.Expr)}
    said = "\n".join(
        node.value
        for node in nodes
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and id(node) not in docstrings
    )
    rows = re.findall(
        r"^\| ([^|]*`[^|]*) \|", (ROOT / "docs/guides/troubleshooting.md").read_text(), re.MULTILINE
    )
    missing = []
    for message in (message for row in rows for message in re.findall(r"`([^`]+ [^`]+)`", row)):
        if not message.startswith("docker "):
            # What the program fills in is an ellipsis or has a digit.
            missing += [
                part for part in re.split(r"…|\S*\d\S*", message) if part.strip(" :;.,()") not in said
            ]
    assert not missing
