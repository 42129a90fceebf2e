"""Draws in which kinds of cells the load balancer is ahead of its reference, and in which it is behind."""

from analysis import plots
from tests.support.grid.cells import FAULTS, FILES, FLEETS, KEYS, TRAFFIC

PANELS = {"Traffic": TRAFFIC, "Fault": FAULTS, "Keys": KEYS, "Fleet and static files": [*FLEETS, *FILES]}
COLORS = {"behind": "#f0a070", "level": "#e4e4e4", "ahead": "#80b8e0"}


def count_verdicts(results, value):
    """Count the cells with `value` that are behind their reference, level with it, and ahead of it."""
    matching = [result for result in results if value in result.cell]
    behind = sum(result.is_behind for result in matching)
    ahead = sum(result.is_ahead for result in matching)
    return {"behind": behind, "level": len(matching) - behind - ahead, "ahead": ahead}


def save_chart(results, file):
    title = f"Lost requests against the reference (each panel counts the same {len(results)} cells)"
    figure, panels = plots.create_panels(2, 2, title, height=2.8)

    for axes, (name, values) in zip(panels, PANELS.items(), strict=True):
        _draw_panel(axes, {value: count_verdicts(results, value) for value in values})
        axes.set_title(name)

    figure.legend(*panels[0].get_legend_handles_labels(), loc="outside lower center", ncols=len(COLORS))
    figure.savefig(file, format="svg", metadata={"Date": None}, facecolor="white")


def _draw_panel(axes, rows):
    starts = [0] * len(rows)
    for verdict, color in COLORS.items():
        shares = [counts[verdict] / max(1, sum(counts.values())) for counts in rows.values()]
        bars = axes.barh(list(rows), shares, left=starts, color=color, label=verdict)

        labels = [counts[verdict] or "" for counts in rows.values()]
        axes.bar_label(bars, labels, label_type="center", fontsize=8)
        starts = [start + share for start, share in zip(starts, shares, strict=True)]

    axes.set(xlim=(0, 1), xticks=[])
    axes.invert_yaxis()
    axes.grid(visible=False)
