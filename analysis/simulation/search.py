"""Randomized search: runs many seeds in parallel and stops at the first violation.

If the settings specify no faults, each seed draws its own from the algorithm's fault model (`hazards`). The
lowest failing seed is reported, regardless of the number of cores.
"""

import time
from dataclasses import dataclass, field, fields, replace
from typing import Any

from analysis import format_command
from analysis.simulation import algorithm as algorithms
from analysis.simulation import faults, hazards
from analysis.simulation.algorithm import Algorithm
from analysis.simulation.delays import format_number
from analysis.simulation.faults import NO_DRAWS
from analysis.simulation.parallel import parallel_map
from analysis.simulation.run import simulate
from analysis.simulation.settings import Settings
from analysis.simulation.stdout_redirect import suppress_stdout
from analysis.simulation.watchdog import CpuTimeoutError, limit_cpu_time

SEEDS_PER_CHUNK = 10
"""Number of seeds per parallel job."""
SEED_CPU_LIMIT_SECONDS = 60.0
MAX_REPORTED_SEEDS = 5
"""Maximum number of inconclusive seeds, and of errors, to display."""


@dataclass(frozen=True)
class SeedResult:
    """A seed whose run was inconclusive or raised an error, with the explanation."""

    seed: int
    message: str


@dataclass
class SeedSearchResult:
    """The result of a randomized search, or of one parallel job (a chunk of seeds) within it.

    Args:
        runs: Number of seeds run, up to the first violation.
        violation: Settings of the first failing run with explicit faults, or None if no run failed.
        message: Description of the violation.
        undecided: Seeds for which the check was inconclusive.
        errors: Seeds in which node or client code raised an error.
        operations: Total number of operations.
        messages: Total number of messages.
        seconds: Wall-clock duration.
        passed: Number of seeds that passed the check.
        empty: Seeds in which too few operations completed for a check. They also count as `undecided` if no
            seed has passed.
        warnings: The warnings of the first seed that had any.
    """

    runs: int = 0
    violation: Settings | None = None
    message: str = ""
    undecided: list[SeedResult] = field(default_factory=list)
    errors: list[SeedResult] = field(default_factory=list)
    operations: int = 0
    messages: int = 0
    seconds: float = 0.0
    passed: int = 0
    empty: list[SeedResult] = field(default_factory=list)
    warnings: tuple[str, ...] = ()

    def merge(self, other: "SeedSearchResult") -> None:
        """Add the counts of the next chunk of seeds to this result, and adopt that chunk's violation."""
        self.violation, self.message = other.violation, other.message
        self.warnings = self.warnings or other.warnings
        for name in ("runs", "undecided", "errors", "operations", "messages", "passed", "empty"):
            setattr(self, name, getattr(self, name) + getattr(other, name))

    def describe(self) -> str:
        """Format the result for the terminal."""
        lines = [
            f"{format_count(self.runs, 'seed')}, {format_count(self.operations, 'operation')} "
            f"and {format_count(self.messages, 'message')} in {self.seconds:.1f} s"
        ]
        lines += [f"warning: {text}" for text in self.warnings]

        # An error makes its run inconclusive, which need not be said again for each seed.
        failed = {seed.seed for seed in self.errors}
        undecided = [seed for seed in self.undecided if seed.seed not in failed]
        for name, seeds in (("undecided", undecided), ("error", self.errors)):
            lines += [f"{name}, seed {seed.seed}: {seed.message}" for seed in seeds[:MAX_REPORTED_SEEDS]]
            if len(seeds) > MAX_REPORTED_SEEDS:
                lines.append(f"{name}: {len(seeds) - MAX_REPORTED_SEEDS:,} further seeds")
        if self.violation is not None:
            lines += [
                f"Seed {self.violation.seed}: {self.message}",
                f"Repeat: {format_repro_command(self.violation)}",
            ]
        elif self.errors:
            count = format_count(len(failed), "seed")
            lines.append(f"the search is inconclusive: the algorithm raised an error in {count}")
        elif self.undecided:
            lines.append(f"the search is inconclusive: {self.undecided[0].message}")
        else:
            lines.append(self._describe_success())
        return "\n".join(lines)

    def _describe_success(self) -> str:
        # With `--check none`, no seed passes.
        if not self.passed:
            return "no check fails"

        text = f"no check fails: {format_count(self.passed, 'seed')} passed"
        if self.empty:
            text += f", and {len(self.empty):,} had too few completed operations to check"
        return text

    def to_json(self) -> dict[str, Any]:
        violation = self.violation
        return {
            "seeds": self.runs,
            "operations": self.operations,
            "messages": self.messages,
            "seconds": round(self.seconds, 1),
            "passed": self.passed,
            "empty": [seed.seed for seed in self.empty],
            "undecided": [seed.seed for seed in self.undecided],
            "errors": [seed.message for seed in self.errors[:MAX_REPORTED_SEEDS]],
            "warnings": list(self.warnings),
            "seed": None if violation is None else violation.seed,
            "sentence": self.message,
            "command": None if violation is None else format_repro_command(violation),
        }


def format_count(number: int, noun: str) -> str:
    """Format a count with its noun, such as `1 seed` or `2,000 seeds`."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def search_seeds(settings: Settings, seeds: int, *, processes: int | None = None) -> SeedSearchResult:
    """Run consecutive seeds, starting at `settings.seed`, until a check fails.

    Args:
        seeds: Maximum number of seeds.
        processes: Pool size. None uses one process per core, and 1 runs in this process.

    Raises:
        AlgorithmError: The algorithm cannot be loaded.
    """
    with suppress_stdout():
        algorithms.load_algorithm(settings.algorithm)
    started_at = time.perf_counter()
    end = settings.seed + seeds
    chunks = (
        (settings, first, min(first + SEEDS_PER_CHUNK, end))
        for first in range(settings.seed, end, SEEDS_PER_CHUNK)
    )
    result = SeedSearchResult()
    for part in parallel_map(_run_chunk, chunks, 1 if seeds <= SEEDS_PER_CHUNK else processes):
        result.merge(part)
        if part.violation is not None:
            break

    # The faults of a seed may block all operations of a correct algorithm. If that happens in every seed,
    # however, the algorithm may never respond, and the search has shown nothing.
    if result.violation is None and not result.passed:
        result.undecided += result.empty

    result.seconds = time.perf_counter() - started_at
    return result


def _run_chunk(chunk: tuple[Settings, int, int]) -> SeedSearchResult:
    """Run a range of seeds until one violates the check. `chunk` is (settings, first seed, exclusive end)."""
    settings, first, end = chunk
    result = SeedSearchResult()
    with suppress_stdout():
        algorithm = algorithms.load_algorithm(settings.algorithm)
        for seed in range(first, end):
            result.runs += 1
            chosen = settings_for_seed(settings, seed, algorithm)
            try:
                with limit_cpu_time(SEED_CPU_LIMIT_SECONDS):
                    outcome = simulate(chosen, algorithm=algorithm, record=False, explain=False)
            except CpuTimeoutError:
                result.undecided.append(
                    SeedResult(seed, "a node does not return. Is there an infinite loop?")
                )
                continue
            result.operations += len(outcome.history)
            result.messages += outcome.messages
            result.warnings = result.warnings or outcome.warnings
            if outcome.errors:
                result.errors.append(SeedResult(seed, outcome.errors[0]))
            if outcome.verdict.holds is False:
                result.violation, result.message = (
                    materialize_faults(chosen, algorithm),
                    outcome.verdict.sentence,
                )
                break

            if outcome.verdict.holds:
                result.passed += 1
            elif outcome.verdict.is_empty:
                result.empty.append(SeedResult(seed, outcome.verdict.sentence))
            elif outcome.verdict.check != "none":
                result.undecided.append(SeedResult(seed, outcome.verdict.sentence))
    return result


def settings_for_seed(settings: Settings, seed: int, algorithm: Algorithm) -> Settings:
    """Return the settings for one seed, adding random faults if none are specified."""
    seeded = replace(settings, seed=seed)
    if settings.answered or not hazards.is_fault_free(settings):
        return seeded
    return hazards.choose_faults(seeded, algorithm.hazards)


def materialize_faults(settings: Settings, algorithm: Algorithm) -> Settings:
    """Return equivalent settings in which the random faults are listed explicitly."""
    nodes = [*(f"n{number}" for number in range(1, settings.nodes + 1)), *algorithm.companions]
    drawn = faults.draw_faults(settings.seed, nodes, settings.steps, settings.draws)
    return replace(settings, faults=settings.faults + drawn, draws=NO_DRAWS)


def format_repro_command(settings: Settings) -> str:
    """Return the shell command that reproduces a run. `settings` must list all faults explicitly."""
    args = [settings.algorithm, *settings_to_args(settings), *(["--once"] if settings.exercise else [])]
    return format_command("simulate", *args)


def settings_to_args(settings: Settings) -> list[str]:
    """Return `simulate` arguments for the non-default settings. All faults must be listed explicitly."""
    args: list[str] = []
    defaults = Settings(settings.algorithm)
    names = {"pause": "--pause-between", "patience": "--client-timeout", "answered": "--require-responses"}
    for name in (setting.name for setting in fields(Settings)):
        value = getattr(settings, name)
        if name in ("algorithm", "faults", "draws") or value == getattr(defaults, name):
            continue
        option = names.get(name, f"--{name.replace('_', '-')}")
        if name == "roles":
            value = ",".join(role.value for role in value)
        elif isinstance(value, float):
            value = format_number(value)
        args += [option] if value is True else [option, str(value)]
    for fault in settings.faults:
        args += [fault.option, str(fault)]
    return args
