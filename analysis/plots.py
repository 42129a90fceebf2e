"""The shared plot style, and output as SVG for pages and PNG for slides."""

from collections.abc import Sequence
from pathlib import Path
from statistics import median

import matplotlib as mpl
from matplotlib import style
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import LogLocator, NullFormatter

mpl.use("Agg")

style.use(Path(__file__).with_name("house.mplstyle"))

COLOURS: list[str] = mpl.rcParams["axes.prop_cycle"].by_key()["color"]


def create_panels(rows: int, columns: int, title: str, *, height: float = 3.2) -> tuple[Figure, list[Axes]]:
    """Create a figure with a grid of axes. Return the figure, and the axes row by row.

    `height` is the height of one row in inches.
    """
    figure = Figure(figsize=(9.0, height * rows + 0.5), layout="constrained")
    figure.suptitle(title, x=0.01, ha="left", fontweight="bold")
    grid = figure.subplots(rows, columns, squeeze=False)
    return figure, [axes for row in grid for axes in row]


def draw_bars(axes: Axes, labels: Sequence[str], values: Sequence[float], *, form: str = "{:,.0f}") -> None:
    """Draw a bar for each label, with its value above it in the format `form`."""
    drawn = axes.bar(labels, values, color=[COLOURS[n % len(COLOURS)] for n in range(len(labels))], width=0.7)
    # The background keeps grid and reference lines from striking through a value.
    background = {"facecolor": "white", "edgecolor": "none", "pad": 0.3}
    axes.bar_label(drawn, [form.format(value) for value in values], fontsize=8, padding=2, bbox=background)
    axes.margins(y=0.1)
    axes.grid(axis="x", visible=False)


def draw_horizontal_bars(axes: Axes, labels: Sequence[str], values: Sequence[float], *, form: str) -> None:
    """Draw a bar for each label from top to bottom, with its value beside it in the format `form`."""
    axes.bar_label(axes.barh(labels, values, height=0.7), fmt=form, fontsize=8, padding=2)
    axes.invert_yaxis()
    axes.margins(x=0.25)
    axes.grid(axis="y", visible=False)


def draw_medians(axes: Axes, labels: Sequence[str], runs: Sequence[Sequence[float]], *, form: str) -> None:
    """Draw a bar for the median of each label's runs, from top to bottom, with a whisker for their range."""
    for row, values in enumerate(runs):
        middle, highest = median(values), max(values)
        axes.barh(row, middle, height=0.7, color=COLOURS[row % len(COLOURS)])
        if len(values) > 1:
            whisker = [[middle - min(values)], [highest - middle]]
            axes.errorbar(middle, row, xerr=whisker, color="black", linewidth=1, capsize=3)
        axes.annotate(
            form.format(middle), (highest, row), (5, 0), textcoords="offset points", va="center", fontsize=8
        )

    axes.set_yticks(range(len(labels)), labels)
    axes.invert_yaxis()
    axes.margins(x=0.2)
    axes.grid(axis="y", visible=False)


def use_log_scale(axes: Axes) -> None:
    """Make the y axis logarithmic, with plain numbers as its labels."""
    axes.set_yscale("log")
    axes.yaxis.set_major_locator(LogLocator(subs=(1, 3)))
    axes.yaxis.set_major_formatter("{x:,g}")
    axes.yaxis.set_minor_formatter(NullFormatter())


def rotate_labels(axes: Axes) -> None:
    """Rotate the labels of the x axis, so that long ones do not overlap."""
    for label in axes.get_xticklabels():
        label.set(rotation=35, ha="right", rotation_mode="anchor")


def save_figure(figure: Figure, folder: Path, name: str) -> None:
    """Write a figure to `NAME.svg` and `NAME.png`, creating the directory if necessary."""
    folder.mkdir(parents=True, exist_ok=True)
    figure.savefig(folder / f"{name}.svg", metadata={"Date": None}, facecolor="white")
    figure.savefig(folder / f"{name}.png", facecolor="white")
