"""Draws the SVG chart of `loadbalancer ring --chart`.

Its panels show the hash ring, the requests per replica, and how evenly requests are distributed for different
replica counts. The SVG is generated directly, so that the command needs no plotting library.
"""

import math
from collections.abc import Sequence
from html import escape
from statistics import fmean, pstdev

from loadbalancer.config.loader.custom_ring import RingDistribution
from loadbalancer.routing.ring import Ring

PANEL_WIDTH, PANEL_HEIGHT = 380, 240
"""Size of each chart panel in pixels, excluding its margins."""
MARGIN_X, MARGIN_Y = 60, 70
"""Horizontal and vertical margin around each chart panel, in pixels."""
LINE_COLORS = ("#0b6fa4", "#c8102e")
"""Colors of the lines that show the mean request count and the request count of the busiest replica."""
REPLICA_COLORS = ("#0b6fa4", "#e08a00", "#2a8c4a", "#8a4fbf", "#c8102e", "#6b6b6b")
"""Colors of the replicas in the chart. They repeat if there are more replicas than colors."""
MAX_LABELED_SLOTS = 40
"""The chart labels the slots with their numbers only if the ring has at most this many slots."""


def render_svg(ring: Ring, distribution: RingDistribution, sizes: Sequence[RingDistribution]) -> str:
    """Render the chart as an SVG document.

    Args:
        ring: The hash ring, for the first panel.
        distribution: The number of requests that each replica received, for the second panel.
        sizes: Distributions for a range of replica counts, for the third panel. If empty, that panel is
            omitted.
    """
    title = f"{distribution.ring}: {distribution.requests:,} requests, {distribution.slots} slots, "
    title += f"{distribution.virtual_servers} virtual servers each"
    panels = [_draw_ring(ring), _draw_bars(distribution)]
    if sizes:
        panels.append(_draw_spread(sizes))
    width, height = len(panels) * (PANEL_WIDTH + 2 * MARGIN_X), PANEL_HEIGHT + 2 * MARGIN_Y + 20
    return "\n".join(
        [
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}" '
            'font-family="sans-serif" font-size="13" fill="#222">',
            '<rect width="100%" height="100%" fill="white"/>',
            f'<text x="20" y="26" font-weight="bold">{escape(title)}</text>',
            *(
                f'<g transform="translate({MARGIN_X + index * (PANEL_WIDTH + 2 * MARGIN_X)} {MARGIN_Y})">'
                f"{panel}</g>"
                for index, panel in enumerate(panels)
            ),
            "</svg>\n",
        ]
    )


def _draw_text(x: float, y: float, text: str, anchor: str = "middle") -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}">{escape(text)}</text>'


def _get_axis_max(maximum: float) -> float:
    """Return an upper limit for a y-axis that is at least 8% above `maximum` and divides into four round
    steps.
    """
    unit: float = 10 ** math.floor(math.log10(maximum / 4))
    return 4 * next(unit * step for step in (1, 2, 2.5, 5, 10, 20) if 4 * unit * step >= maximum * 1.08)


def _draw_axes(title: str, top: float) -> str:
    """Draw the title, grid lines and scale of a panel whose y-axis ends at `top`."""
    parts = [_draw_text(0, -18, title, "start")]
    for tick in range(5):
        y = PANEL_HEIGHT - PANEL_HEIGHT * tick / 4
        parts.append(
            f'<path d="M0 {y}H{PANEL_WIDTH}" stroke="#ccc"/>'
            + _draw_text(-6, y + 4, f"{top * tick / 4:,.0f}", "end")
        )
    return "".join(parts)


def _draw_ring(ring: Ring) -> str:
    """Draw the hash ring's slots clockwise from the top, each in the color of the replica that owns it."""
    steps = min(ring.slots, 720)
    owners = [ring.slot_owner(step * ring.slots // steps) for step in range(steps)]
    radius, center = PANEL_HEIGHT / 2, (PANEL_WIDTH / 2, PANEL_HEIGHT / 2 + 8)

    def to_point(step: float, length: float) -> tuple[float, float]:
        angle = 2 * math.pi * step / steps
        return center[0] + length * math.sin(angle), center[1] - length * math.cos(angle)

    parts = [_draw_text(0, -18, "Slots of the ring by owner, clockwise from the top", "start")]
    for step, owner in enumerate(owners):
        (x1, y1), (x2, y2) = to_point(step - 0.6, radius * 0.8), to_point(step + 0.6, radius * 0.8)
        color = REPLICA_COLORS[(owner - 1) % len(REPLICA_COLORS)]
        parts.append(f'<path d="M{x1:.1f} {y1:.1f}L{x2:.1f} {y2:.1f}" stroke="{color}" stroke-width="22"/>')
        if steps == ring.slots <= MAX_LABELED_SLOTS:
            x, y = to_point(step, radius * 1.02)
            parts.append(_draw_text(x, y + 4, str(step)))
            if ring.is_held(step):
                x, y = to_point(step, radius * 0.8)
                parts.append(f'<circle cx="{x:.1f}" cy="{y:.1f}" r="9" fill="white" stroke="{color}"/>')
                parts.append(_draw_text(x, y + 4, str(owner)))
    for index, number in enumerate(ring.numbers[: len(REPLICA_COLORS)]):
        y = center[1] + 18 * (index + 0.8 - min(len(ring.numbers), len(REPLICA_COLORS)) / 2)
        color = REPLICA_COLORS[(number - 1) % len(REPLICA_COLORS)]
        parts.append(f'<rect x="{center[0] - 36}" y="{y - 10:.1f}" width="10" height="10" fill="{color}"/>')
        parts.append(_draw_text(center[0] - 20, y, f"Server-{number}", "start"))
    return "".join(parts)


def _draw_bars(distribution: RingDistribution) -> str:
    top = _get_axis_max(max(distribution.counts.values()))
    step = PANEL_WIDTH / len(distribution.counts)
    parts, labels = [_draw_axes("Requests per replica; the line is the mean", top)], []
    for index, (name, count) in enumerate(distribution.counts.items()):
        x, height = step * (index + 0.5), PANEL_HEIGHT * count / top
        parts.append(
            f'<rect x="{x - step * 0.35:.1f}" y="{PANEL_HEIGHT - height:.1f}" width="{step * 0.7:.1f}" '
            f'height="{height:.1f}" fill="{REPLICA_COLORS[index % len(REPLICA_COLORS)]}"/>'
        )
        if len(distribution.counts) <= 8:
            labels.append(_draw_text(x, PANEL_HEIGHT - height - 5, f"{count:,}"))
            parts.append(_draw_text(x, PANEL_HEIGHT + 18, name.removeprefix("Server-")))
    mean = PANEL_HEIGHT - PANEL_HEIGHT * distribution.requests / distribution.replicas / top
    parts.append(f'<path d="M0 {mean:.1f}H{PANEL_WIDTH}" stroke="{LINE_COLORS[1]}" stroke-dasharray="6 4"/>')
    halo = '<g paint-order="stroke" stroke="white" stroke-width="4">'
    return "".join([*parts, halo, *labels, "</g>", _draw_text(PANEL_WIDTH / 2, PANEL_HEIGHT + 38, "Server")])


def _draw_spread(sizes: Sequence[RingDistribution]) -> str:
    top = _get_axis_max(max(max(result.counts.values()) for result in sizes))
    step = PANEL_WIDTH / len(sizes)
    parts = [_draw_axes("Mean with standard deviation (blue), busiest replica (red)", top)]
    for color, values in (
        (LINE_COLORS[0], [fmean(result.counts.values()) for result in sizes]),
        (LINE_COLORS[1], [max(result.counts.values()) for result in sizes]),
    ):
        points = [
            (step * (index + 0.5), PANEL_HEIGHT - PANEL_HEIGHT * value / top)
            for index, value in enumerate(values)
        ]
        line = " ".join(f"{x:.1f},{y:.1f}" for x, y in points)
        parts.append(f'<polyline points="{line}" fill="none" stroke="{color}" stroke-width="2"/>')
        parts += [f'<circle cx="{x:.1f}" cy="{y:.1f}" r="4" fill="{color}"/>' for x, y in points]
    for index, result in enumerate(sizes):
        x, mean, deviation = (
            step * (index + 0.5),
            fmean(result.counts.values()),
            pstdev(result.counts.values()),
        )
        ends = [
            PANEL_HEIGHT - PANEL_HEIGHT * max(value, 0) / top
            for value in (mean - deviation, mean + deviation)
        ]
        parts.append(
            f'<path d="M{x:.1f} {ends[0]:.1f}V{ends[1]:.1f}" stroke="{LINE_COLORS[0]}" stroke-width="2"/>'
        )
        column = (result.replicas, mean, deviation, max(result.counts.values()))
        parts += [
            _draw_text(x, PANEL_HEIGHT + 18 * row, f"{value:,.0f}") for row, value in enumerate(column, 1)
        ]
    names = ("replicas", "mean", "deviation", "busiest")
    parts += [_draw_text(-6, PANEL_HEIGHT + 18 * row, name, "end") for row, name in enumerate(names, 1)]
    return "".join(parts)
