"""Counts the instructions that each per-request option adds to a request: `python -m analysis.bench.sweep`.

`sweep_subject` defines the options and the traffic. The counts cover user space only.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

import click

from analysis.bench import sweep_subject
from analysis.bench.sweep_subject import CASES, CLIENTS, PLAIN, ROUNDS

ROOT = Path(__file__).parents[2]

CALLGRIND = [
    *("valgrind", "-q", "--tool=callgrind", "--instr-atstart=no"),
    "--toggle-collect=uv_run",  # Count only while the event loop runs.
    "--dump-before=getloadavg",  # The subject calls this function to end a profile. The proxy never does.
]

NOTABLE_SHARE = 1 / 3
"""An option that adds more than this share of the plain request is shown in bold."""

TIMEOUT_SECONDS = 3600


def count_instructions(build: Path, names: Sequence[str], profiles: Path | None) -> dict[str, float]:
    """Return the instructions per request of each case, for the `loadbalancer` package in `build`."""
    with tempfile.TemporaryDirectory() as directory:
        command = [
            *(*CALLGRIND, f"--callgrind-out-file={directory}/profile"),
            *(sys.executable, "-P", sweep_subject.__file__, directory, *names),
        ]
        env = {**os.environ, "PYTHONPATH": str(build.resolve()), "PYTHONHASHSEED": "0"}
        with subprocess.Popen(command, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as subject:
            try:
                if subject.stdout is not None and subject.stdout.readline():
                    switch = ["vgdb", f"--pid={subject.pid}", "instrumentation", "on"]
                    subprocess.run(switch, capture_output=True, timeout=TIMEOUT_SECONDS, check=True)
                subject.communicate(b"\n", TIMEOUT_SECONDS)
            finally:
                subject.kill()
        if subject.returncode:
            raise click.ClickException(f"the sweep of {build} failed; see the output above")
        counts = {}
        for number, name in enumerate(names, 1):
            profile = Path(directory, f"profile.{2 * number}")  # The odd ones cover the warm-up.
            total = int(re.findall(r"(?m)^(?:summary|totals): (\d+)", profile.read_text())[0])
            if not total:
                raise click.ClickException("callgrind counted nothing; uvloop must have the symbol uv_run")
            counts[name] = total / (CLIENTS * ROUNDS)
            if profiles is not None:
                profiles.mkdir(parents=True, exist_ok=True)
                shutil.copy(profile, profiles / re.sub(r"\W+", "-", f"{build.resolve().name} {name}"))
        return counts


def format_table(results: Mapping[str, Mapping[str, float]]) -> str:
    """Return a Markdown table of the counts of each build, with the first build's costliest case first."""
    first = next(iter(results.values()))
    rows = [["Option", *results], ["---", *["--:"] * len(results)]]
    rows.append([PLAIN, *[f"{round(counts[PLAIN], -2):,.0f}" for counts in results.values()]])
    for name in sorted(first.keys() - {PLAIN}, key=first.__getitem__, reverse=True):
        shares = [counts[name] / counts[PLAIN] - 1 for counts in results.values()]
        cells = [f"**{share:+,.0%}**" if share > NOTABLE_SHARE else f"{share:+.0%}" for share in shares]
        rows.append([re.sub(r"^\S+", r"`\g<0>`", name), *cells])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


@click.command()
@click.option("--only", metavar="OPTION,OPTION", help="Measure only the rows that start with these words.")
@click.option(
    "--build",
    "builds",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    multiple=True,
    help="Measure the checkout or build in this directory; repeatable. [default: build/compiled and .]",
)
@click.option(
    "--profiles", type=click.Path(path_type=Path), help="Keep callgrind's profiles in this directory."
)
def main(only: str | None, builds: tuple[Path, ...], profiles: Path | None) -> None:
    """Count the instructions of a plain request, and what each option adds to them."""
    if shutil.which("valgrind") is None:
        raise click.ClickException("the sweep needs valgrind; on Debian: apt install valgrind")
    prefixes = tuple((only or "").split(","))
    for prefix in prefixes:
        if not any(name.startswith(prefix) for name in CASES):
            raise click.BadParameter(f"no row starts with '{prefix}'; the rows are: {', '.join(CASES)}")
    names = [name for name in CASES if name == PLAIN or name.startswith(prefixes)]
    folders = {str(build): build for build in builds} or {
        "default install": ROOT / "build" / "compiled",
        "pure Python": ROOT,
    }
    for folder in folders.values():
        if not (folder / "loadbalancer").is_dir():
            raise click.ClickException(
                f"{folder} has no loadbalancer package; run make compile, or use --build"
            )
    results = {label: count_instructions(folder, names, profiles) for label, folder in folders.items()}
    click.echo(format_table(results))


if __name__ == "__main__":
    main()
