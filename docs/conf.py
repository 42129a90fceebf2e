"""The Sphinx configuration with which `make docs` builds the manual as a site.

The pages must also read well in the repository, so they contain no Sphinx directives. The site's navigation
comes from the headings and links of `docs/README.md`.

The site shows a linked source file as a page of its own, so that its links need no repository host.
A notebook gets such a page too, with its stored results.

MyST parses the pages, because it reads CommonMark and gives headings the same anchors as GitHub. The
generators that use Python-Markdown would need other indentation in lists.
"""

import html
import json
import re
import shutil
from collections.abc import Iterator
from os.path import relpath
from pathlib import Path
from typing import Any

from markdown_it import MarkdownIt  # deptry: ignore[DEP003]
from sphinx.search.en import SearchEnglish  # type: ignore[import-not-found]  # deptry: ignore[DEP001]

project = "loadbalancer"
extensions = ["myst_parser"]
root_doc = "docs/README"
include_patterns = ["*.md", "docs/**.md", "analysis/**.md", "server/README.md", "tests/README.md"]
exclude_patterns = [".*", "build"]
myst_enable_extensions = ["html_image"]
myst_heading_anchors = 4
highlight_language = "none"
# Smart quotes would turn the two hyphens of a flag into a dash.
smartquotes = False

html_theme = "furo"
html_title = "loadbalancer"
html_extra_path = ["index.html"]
html_static_path = ["static"]
html_css_files = ["manual.css"]
html_js_files = ["manual.js"]
html_copy_source = False
html_show_copyright = False

_LINK = re.compile(r"\[([^]]+)\]\(([^)\s]+)\)")

_ENDPOINT_HEADING = re.compile(r"^#+ `(/\w+)`$", re.MULTILINE)

_SOURCE_LANGUAGES = {".py": "python", ".toml": "toml", ".yml": "yaml"}
"""A link to such a file leads to a page that shows it. Sphinx offers any other file as a download."""

_linked_sources: set[Path] = set()
"""The source files that need a page, relative to the repository."""

_SKIP_NUMBERS = r" || queryTerm.match(/^\d+$/)"
"""The condition with which Sphinx's search script drops a number from a query."""


def _format_navigation(index: str) -> str:
    """Return a hidden table of contents for each section of the index. A page appears at its first link."""
    lines = []
    seen = set()
    for section in index.split("\n## ")[1:]:
        lines += ["```{toctree}", ":hidden:", f":caption: {section.splitlines()[0]}", ""]
        for title, target in _LINK.findall(section):
            if target.endswith(".md") and target not in seen:
                seen.add(target)
                lines.append(f"{title.replace('`', '')} <{target}>")
        lines += ["```", ""]
    return "\n".join(lines)


def _adapt_link(link: re.Match[str], root: Path, folder: Path) -> str:
    """Return a link of a page in `folder` as the site needs it."""
    title, target = link.groups()
    path, _, lines = target.partition("#")
    file = (folder / path).resolve()

    # The site has nothing to show for a folder.
    if path and file.is_dir():
        return title
    if file.suffix == ".ipynb" and file.is_file():
        return f'<a href="{path}.html">{title}</a>'
    if file.suffix not in _SOURCE_LANGUAGES or not file.is_file():
        return link[0]

    source = file.relative_to(root)
    _linked_sources.add(source)

    # GitHub names a range as `L10-L20`, and the page has an anchor for each line, such as `L-10`.
    first_line = re.match(r"L(\d+)", lines)
    anchor = f"#L-{first_line[1]}" if first_line else ""
    return f'<a href="{relpath(root / "source" / source, folder)}.html{anchor}">{title}</a>'


def _adapt_page(app: Any, name: str, source: list[str]) -> None:
    root = Path(app.srcdir).resolve()
    text = _LINK.sub(lambda link: _adapt_link(link, root, (root / name).parent), source[0])

    # The search drops the slash of a query such as "/add", except when it compares the query with the index.
    text = _ENDPOINT_HEADING.sub(r"```{index} ! \1\n```\n\n\g<0>", text)

    if name == root_doc:
        text = f"{text}\n{_format_navigation(text)}"
    elif not name.startswith("docs/"):
        text = f"---\norphan: true\n---\n{text}"
    source[0] = text


def _make_source_pages(app: Any) -> Iterator[tuple[str, dict[str, str], str]]:
    for source in sorted(_linked_sources):
        text = Path(app.srcdir, source).read_text(encoding="utf-8")
        code = app.builder.highlighter.highlight_block(text, _SOURCE_LANGUAGES[source.suffix], linespans="L")
        title = html.escape(str(source))
        yield f"source/{source}", {"title": title, "body": f"<h1>{title}</h1>{code}"}, "page.html"


def _render_cell(app: Any, cell: dict[str, Any]) -> Iterator[str]:
    source = "".join(cell["source"])
    if cell["cell_type"] == "markdown":
        yield MarkdownIt().render(re.sub(r"\.md(?=[)#])", ".html", source))
        return

    code = app.builder.highlighter.highlight_block(source, "python")
    yield f'<div class="highlight-python">{code}</div>'

    for output in cell["outputs"]:
        if output["output_type"] == "stream":
            yield f'<pre class="cell-output">{html.escape("".join(output["text"]))}</pre>'
        else:
            description = html.escape("".join(output["data"]["text/plain"]))
            yield f'<img alt="{description}" src="data:image/png;base64,{output["data"]["image/png"]}">'


def _make_notebook_pages(app: Any) -> Iterator[tuple[str, dict[str, str], str]]:
    for notebook in Path(app.srcdir).glob("docs/learning/*.ipynb"):
        name = notebook.relative_to(app.srcdir).as_posix()
        shutil.copyfile(notebook, Path(app.outdir, name))

        link = f'<a href="{notebook.name}" download>{name}</a>'
        parts = [f"<p>This page shows stored results. To run the cells, open {link} in a clone.</p>"]
        for cell in json.loads(notebook.read_bytes())["cells"]:
            parts += _render_cell(app, cell)
        yield name, {"title": notebook.name, "body": "".join(parts)}, "page.html"


def _link_simulator(app: Any, _name: str, _template: str, context: dict[str, Any], _tree: object) -> None:
    """Link each page to the simulator, which only `make site` puts beside the manual."""
    if "simulator" in app.tags:
        address = context["pathto"]("simulator/index")
        context["theme_announcement"] = f'<a href="{address}">Open the simulator in your browser</a>'


class _SearchWithNumbers(SearchEnglish):  # type: ignore[misc]
    """Indexes numbers too, because readers search for status codes such as 502."""

    def word_filter(self, word: str) -> bool:
        return word not in self.stopwords


def _let_queries_have_numbers(app: Any, error: Exception | None) -> None:
    """Edit Sphinx's search script, which has no setting for this."""
    if error is not None:
        return

    script = Path(app.outdir, "_static/searchtools.js")
    original = script.read_text(encoding="utf-8")
    if _SKIP_NUMBERS not in original:
        raise RuntimeError("Sphinx's search script has changed; update _SKIP_NUMBERS in docs/conf.py")
    script.write_text(original.replace(_SKIP_NUMBERS, ""), encoding="utf-8")


def setup(app: Any) -> None:
    app.add_search_language(_SearchWithNumbers)
    app.connect("source-read", _adapt_page)
    app.connect("html-collect-pages", _make_source_pages)
    app.connect("html-collect-pages", _make_notebook_pages)
    app.connect("html-page-context", _link_simulator)
    app.connect("build-finished", _let_queries_have_numbers)
