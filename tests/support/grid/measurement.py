"""Runs one cell through the load balancer and through its reference."""

from dataclasses import dataclass

from tests.support.fleet.fakes import run
from tests.support.grid.cells import HARMLESS_FAULTS, Cell
from tests.support.grid.product import running_product
from tests.support.grid.replicas import make_replicas
from tests.support.grid.textbook import Textbook, list_textbook_policies
from tests.support.grid.visitors import SlowReaders, Visitors

MARGIN = 0.03
"""A cell is behind or ahead if the losses differ by more than this share of its requests."""


@dataclass(frozen=True)
class Measurement:
    """`repeated` counts the executions of a request after its first. The reference has none."""

    cell: Cell
    sent: int
    lost: int
    reference: int
    violations: list[str]
    repeated: int = 0

    @property
    def is_behind(self):
        return self.lost > self.reference + MARGIN * self.sent

    @property
    def is_ahead(self):
        return self.reference > self.lost + MARGIN * self.sent

    @property
    def is_wasteful(self):
        """Whether many requests were executed again, although no replica has failed."""
        return self.cell.fault in HARMLESS_FAULTS and self.repeated > MARGIN * self.sent

    def __str__(self):
        losses = f"lost {self.lost} of {self.sent}, and the reference {self.reference}"
        return f"{self.cell!s:72} {losses}; repeated {self.repeated}"


def measure(cell, seed, policy="consistent-hash", settings=None):
    visitors, product = run_product(cell, seed, policy, settings)
    reference = min(run_textbook(cell, seed, name).lost for name in list_textbook_policies(cell))
    return Measurement(cell, visitors.sent, visitors.lost, reference, product.violations, visitors.repeated)


def run_product(cell, seed, policy="consistent-hash", settings=None, make_visitors=None):
    """Return the `Visitors` and the `Product` after the cell's traffic."""

    async def main():
        replicas = make_replicas(cell)
        async with running_product(cell, seed, policy, replicas, settings or {}) as product:
            visitors = (make_visitors or _choose_visitors(cell))(cell, seed, product, replicas)
            await visitors.run()
        return visitors, product

    return run(main())


def _choose_visitors(cell):
    return SlowReaders if cell.has_slow_reads else Visitors


def run_textbook(cell, seed, policy):
    replicas = make_replicas(cell)
    visitors = _choose_visitors(cell)(cell, seed, Textbook(cell, policy, replicas), replicas)
    run(visitors.run())
    return visitors
