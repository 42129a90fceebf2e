"""The Sphinx configuration with which `make docs` builds the manual as a site.

The pages must also read well in the repository, so they contain no Sphinx directives. The site's navigation
comes from the headings and links of `docs/README.md`.
"""

import re
from pathlib import Path
from typing import Any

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
html_copy_source = False
html_show_copyright = False

_LINK = re.compile(r"\[([^]]+)\]\(([^)\s]+)\)")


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


def _adapt_page(app: Any, name: str, source: list[str]) -> None:
    folder = Path(app.srcdir, name).parent
    # Sphinx offers a linked source file as a download, but it has nothing to show for a folder.
    text = _LINK.sub(lambda link: link[1] if (folder / link[2]).is_dir() else link[0], source[0])
    if name == root_doc:
        text = f"{text}\n{_format_navigation(text)}"
    elif not name.startswith("docs/"):
        text = f"---\norphan: true\n---\n{text}"
    source[0] = text


def setup(app: Any) -> None:
    app.connect("source-read", _adapt_page)
