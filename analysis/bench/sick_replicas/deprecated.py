"""Released names that the benchmark no longer uses. `renamed.toml` directs their old paths here."""

from analysis.bench.sick_replicas.contenders import CONTENDERS

__all__ = ["TABLE_HEAD", "Failures"]

Failures = dict[str, list[int]]

TABLE_HEAD = f"| Scenario | Requests | {' | '.join(CONTENDERS)} |\n|---|--:|{'--:|' * len(CONTENDERS)}"
