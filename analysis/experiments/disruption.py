"""Disruption: the share of keys that move when a replica joins or leaves, for every ring and for modulo N."""

import math
import random
from typing import Any

from matplotlib.figure import Figure

from analysis import plots
from analysis.context import ExperimentContext
from analysis.simulation.fleet_stats import moved_key_fractions
from loadbalancer.routing.hashing import hash_text
from loadbalancer.routing.ring import PRESETS, Ring, capacity

TITLE = "Disruption: keys that move when a replica joins or leaves"

KEYS = 20_000


async def run(context: ExperimentContext) -> dict[str, Any]:
    """Compare key ownership before and after a membership change, without starting a load balancer."""
    rng = random.Random(context.seed)
    keys = [str(rng.randint(100_000, 999_999)) for _ in range(2_000 if context.quick else KEYS)]
    largest = 6 if context.quick else 100
    rows = []
    with context.progress_bar("keys that move", (largest - 1) * len(PRESETS)) as bar:
        for number, name in enumerate(PRESETS):
            for size in range(2, min(largest, capacity(name) - 1) + 1):
                rows.append({"hash": name, **_measure_moved_keys(name, size, keys, rng)})
                bar.set_progress(number * (largest - 1) + size - 1)
    hashes = [hash_text(key) for key in keys]
    for size in range(2, largest + 1):
        fewer, owners, more = ([key_hash % n for key_hash in hashes] for n in (size - 1, size, size + 1))
        (joined, _), (left, _) = moved_key_fractions(owners, more), moved_key_fractions(owners, fewer)
        rows.append({"hash": "modulo N", "size": size, "joined": joined, "left": left, "between": None})
    return {"keys": len(keys), "rows": rows}


def _measure_moved_keys(name: str, size: int, keys: list[str], rng: random.Random) -> dict[str, Any]:
    """Return the fractions of keys that change owner when a replica joins, and when a random one leaves.

    The hash ring uses the preset `name` and has `size` replicas before the change.
    """
    before = Ring.build(name, range(1, size + 1))
    after = before.changed_to(range(1, size + 2))
    leaver = rng.choice(before.numbers)
    without = before.changed_to([number for number in before.numbers if number != leaver])
    owners = [before.owner(key) for key in keys]
    joined, _ = moved_key_fractions(owners, [after.owner(key) for key in keys])
    left, between = moved_key_fractions(owners, [without.owner(key) for key in keys], leaver)
    return {"size": size, "joined": joined, "left": left, "between": between}


def plot(result: dict[str, Any]) -> dict[str, Figure]:
    """Plot the measured and the ideal fraction of moved keys against the number of replicas."""
    figure, axes = plots.create_panels(1, 2, "Keys that move when one replica joins or leaves")
    axes[1].sharey(axes[0])
    for axis, kind, title in zip(
        axes, ("joined", "left"), ("One replica joins N others", "One of N replicas leaves"), strict=True
    ):
        for name in dict.fromkeys(row["hash"] for row in result["rows"]):
            rows = [row for row in result["rows"] if row["hash"] == name]
            axis.plot(
                [row["size"] for row in rows],
                [row[kind] * 100 or math.nan for row in rows],
                label=name,
                linewidth=1.2,
            )
        sizes = sorted({row["size"] for row in result["rows"]})
        ideal = [100 / (size + 1 if kind == "joined" else size) for size in sizes]
        axis.plot(sizes, ideal, color="black", linestyle=":", label="ideal")
        plots.use_log_scale(axis)
        axis.set_title(title)
        axis.set_xlabel("N")
        axis.set_ylabel("% of the keys")
    figure.legend(*axes[0].get_legend_handles_labels(), loc="outside lower center", ncols=6, fontsize=8)
    return {"disruption": figure}


def format_result(result: dict[str, Any]) -> str:
    lines = [
        f"The owners of {result['keys']:,} keys are compared before and after each change. The ideal share of keys that move is "
        "1/(N + 1) when a replica joins N others, and 1/N when one of N leaves. The table gives the share that moves as a "
        "multiple of the ideal: the mean and the maximum over all N. The replica that leaves is chosen at random. *Between "
        "others* is the largest share of keys that move from one remaining replica to another. A gap in a line means "
        "that no key moved, which a logarithmic axis cannot show.",
        "",
        "| hash | N | join: mean × ideal | maximum | leave: mean × ideal | maximum | between others, maximum |",
        "|---|---|---|---|---|---|---|",
    ]
    for name in dict.fromkeys(row["hash"] for row in result["rows"]):
        rows = [row for row in result["rows"] if row["hash"] == name]
        joins = [row["joined"] * (row["size"] + 1) for row in rows]
        leaves = [row["left"] * row["size"] for row in rows]
        between = [row["between"] for row in rows if row["between"] is not None]
        shown = f"{max(between):.2%}" if between else "—"
        lines.append(
            f"| {name} | {rows[0]['size']}…{rows[-1]['size']} | {sum(joins) / len(joins):.2f} | {max(joins):.2f} "
            f"| {sum(leaves) / len(leaves):.2f} | {max(leaves):.2f} | {shown} |"
        )
    lines += [
        "",
        "The keys that move between others on the classic rings are an effect of this implementation, not of the coursework's "
        "ring. After a removal, this load balancer places all remaining virtual servers again, so that equal members always give "
        "an equal ring. A virtual server that had collided may then get another slot. The coursework only frees the slots of "
        "the replica that leaves, which moves no other key. The *leave* columns include this effect.",
    ]
    return "\n".join(lines)


def format_conclusion(result: dict[str, Any]) -> str:
    size = max(row["size"] for row in result["rows"])
    moved = {row["hash"]: row["joined"] for row in result["rows"] if row["size"] == size}
    return (
        f"When a replica joins {size} others, {moved['default']:.1%} of the keys move on the ring `default` and "
        f"{moved['modulo N']:.1%} with modulo N, where the ideal is {1 / (size + 1):.1%}."
    )
