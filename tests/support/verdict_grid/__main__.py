"""Runs a seeded sample of the grid of verdicts, and prints how many versions were judged wrongly.

A bad version is "seen" if it has failed a request before its deployment ends.
"""

import argparse
import logging
import statistics
import sys

import structlog

from tests.support.verdict_grid.cells import BAD, BAD_WITH_4XX, GOOD, GOOD_WITH_4XX, STARTS, sample_cells
from tests.support.verdict_grid.shop import measure


def parse_arguments():
    parser = argparse.ArgumentParser(prog="make grid-verdicts ARGS=", description=__doc__)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1])
    parser.add_argument("--cells", type=int, default=100, help="cells for each seed, of 1,728 (default: 100)")
    parser.add_argument("--only", nargs="+", default=[], metavar="VALUE", help="such as: clean one up")
    return parser.parse_args()


def summarize(name, results):
    if not results:
        return

    good = [result for result in results if result.cell.kind in GOOD + GOOD_WITH_4XX]
    bad = [result for result in results if result.cell.kind in BAD + BAD_WITH_4XX]
    seen = [result for result in bad if result.failures]
    kept = [result for result in seen if result.is_kept]

    parts = []
    if bad:
        warned = sum(bool(result.warning) for result in kept)
        most = max((result.failures for result in kept), default=0)
        parts.append(
            f"bad: kept {len(kept)} of {len(seen)} seen ({warned} warned, at most {most} failures), "
            f"{len(bad) - len(seen)} unseen"
        )
    if good:
        parts.append(f"good: rolled back {sum(not result.is_kept for result in good)} of {len(good)}")

    if counted := sum(result.is_kept and result.client_errors > 0 for result in results):
        parts.append(f"{counted} kept with 4xx in the summary")

    seconds = [result.seconds for result in results]
    parts.append(f"median {statistics.median(seconds):.0f} s, longest {max(seconds):.0f} s")
    print(f"{name:30}{'; '.join(parts)}")


def measure_sample(arguments, count, bad, good):
    results = []
    for seed in arguments.seeds:
        for cell in sample_cells(seed, max(0, count), arguments.only, bad + good):
            results.append(result := measure(cell, seed))
            if result.failures and result.is_kept == (cell.kind in bad):
                outcome = f"kept after {result.failures} failed" if result.is_kept else result.reason
                print(f"seed {seed},", *cell, f"-> {outcome}", flush=True)
    return results


def main():
    arguments = parse_arguments()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))

    results = measure_sample(arguments, arguments.cells, BAD, GOOD)
    with_4xx = measure_sample(arguments, arguments.cells // 4, BAD_WITH_4XX, GOOD_WITH_4XX)
    if not results and not with_4xx:
        sys.exit(
            "No cell is selected. Give --cells at least 1, and --only at most one value of each dimension."
        )

    for name in (*BAD, *GOOD, *STARTS):
        summarize(name, [result for result in results if name in result.cell])
    summarize("all", results)

    for name in (*BAD_WITH_4XX, *GOOD_WITH_4XX):
        summarize(name, [result for result in with_4xx if name in result.cell])


if __name__ == "__main__":
    main()
