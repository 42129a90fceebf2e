"""Renders a trace as a self-contained HTML replay that works offline.

The file embeds the trace, the style sheet and the script. Its Content-Security-Policy allows only that script
and style sheet, by hash, so text in a trace cannot run as code.
"""

import base64
import hashlib
import json
import re
from collections.abc import Iterable
from dataclasses import dataclass
from html import escape
from pathlib import Path

from analysis.simulation.trace import counts_toward_limit

STATIC_DIR = Path(__file__).parent / "page" / "static"
MAX_EVENTS = 500_000
"""Maximum number of events in a replay. A browser takes a few seconds to load that many."""
MAX_TRACE_BYTES = 256 * 1024 * 1024
"""Maximum size of a trace file. The replay holds it in one string, whose length browsers limit."""


class ReplayError(Exception):
    """The trace is invalid or too long to replay."""


@dataclass(frozen=True)
class HtmlReplay:
    """An HTML replay. Notebooks display it in an iframe that is `height` pixels tall."""

    html: str
    height: int = 900

    def _repr_html_(self) -> str:
        """Return a sandboxed iframe, whose script cannot access the notebook."""
        return (
            f'<iframe title="Replay of a simulation" sandbox="allow-scripts" width="100%" '
            f'height="{self.height}" style="border:0" srcdoc="{escape(self.html)}"></iframe>'
        )


def make(trace: Iterable[str]) -> HtmlReplay:
    """Build a replay from the JSON lines of a trace, the first of which is the `run` event.

    Raises:
        ReplayError: The trace is invalid or too long.
    """
    before, after = build_template()
    return HtmlReplay(before + _to_json_array(trace) + after)


def build_template() -> tuple[str, str]:
    """Return the HTML of a replay before and after its trace, a JSON array in which `<` must be escaped."""
    script = "".join(
        _strip_module_syntax((STATIC_DIR / name).read_text(encoding="utf-8"))
        for name in ("variables.js", "model.js", "draw.js", "nodes.js", "lanes.js", "replay.js")
    )
    style = "".join((STATIC_DIR / name).read_text(encoding="utf-8") for name in ("common.css", "replay.css"))
    policy = (
        f"default-src 'none'; script-src {_csp_hash(script)}; style-src {_csp_hash(style)}; "
        "base-uri 'none'; form-action 'none'"
    )
    head = f'<meta http-equiv="Content-Security-Policy" content="{policy}">\n<style>{style}</style>\n</head>'

    before, _, after = (STATIC_DIR / "replay.html").read_text(encoding="utf-8").partition("</body>")
    return (
        before.replace("</head>", head) + '<script type="application/json" id="trace">',
        f'</script>\n<script type="module">{script}</script>\n</body>{after}',
    )


def write(trace: Iterable[str], path: Path) -> None:
    """Write the replay of a trace to a file, overwriting any existing one.

    Raises:
        ReplayError: The trace is invalid or too long.
        OSError: The file cannot be written.
    """
    path.write_text(make(trace).html, encoding="utf-8")


def _to_json_array(trace: Iterable[str]) -> str:
    """Validate the trace lines and join them into a JSON array that is safe inside a `script` element."""
    lines: list[str] = []
    count = 0
    for number, line in enumerate(trace, 1):
        if not line.strip():
            continue
        if count >= MAX_EVENTS:
            raise ReplayError(f"the trace has more than {MAX_EVENTS:,} events: simulate fewer steps")
        try:
            event = json.loads(line)
            is_valid = isinstance(event["e"], str) and (
                bool(lines) or (event["e"], event["version"]) == ("run", 1)
            )
        except (ValueError, KeyError, TypeError, RecursionError):
            is_valid = False
        if not is_valid:
            raise ReplayError(f"this is not a version 1 trace: line {number} is not a valid event")
        lines.append(line.strip())
        count += counts_toward_limit(event)
    if not lines:
        raise ReplayError("this is not a version 1 trace: it is empty")
    return "[" + ",\n".join(lines).replace("<", "\\u003c") + "]"


def _strip_module_syntax(module: str) -> str:
    """Remove `import` and `export` from a JavaScript module so that it can be concatenated with others."""
    return re.sub(
        r"^export ", "", re.sub(r"^import .*\n", "", module, flags=re.MULTILINE), flags=re.MULTILINE
    )


def _csp_hash(text: str) -> str:
    return f"'sha256-{base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()}'"
