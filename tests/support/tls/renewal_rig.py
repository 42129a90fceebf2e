"""Runs the renewal of certificates without a real CA."""

import random
import threading
from pathlib import Path

from loadbalancer.platform.certificates.renewal import CertificateRenewer
from loadbalancer.platform.certificates.schedule import IssuanceError, RenewalInfo
from loadbalancer.proxy.tls.cache import CertificateCache
from loadbalancer.proxy.tls.pem import create_self_signed
from loadbalancer.proxy.tls.storage import CertificateStorage
from loadbalancer.util.clock_and_random import wall_time
from loadbalancer.util.tasks import BackgroundTasks
from tests.support.harness import WAIT_TIMEOUT


class RenewalRig:
    """Load balancers that share a certificate directory, and a fake CA that the test controls."""

    def __init__(self, folder: Path, *hosts: str) -> None:
        self.folder = CertificateStorage(folder)
        self.hosts = hosts
        self.passed = 0.0
        self.ordered: list[tuple[str, int]] = []
        self.refusal: IssuanceError | None = None
        self.issued = self.replaced = b""
        self.advised = RenewalInfo(None)
        self.asked = 0
        self.held = threading.Event()
        """Orders for the host `slow` block until this is set."""

    def clock(self) -> float:
        return wall_time() + self.passed

    def get_renewal_info(self, current: bytes) -> RenewalInfo:
        self.asked += 1
        return self.advised

    def issue(self, host: str, failures: int, current: bytes = b"") -> bytes:
        self.replaced = current
        self.ordered.append((host, failures))
        if host == "slow":
            self.held.wait(WAIT_TIMEOUT)
        if self.refusal is not None:
            raise self.refusal
        return self.issued or create_self_signed(host, wall_time)

    def make_renewal(self) -> tuple[CertificateRenewer, BackgroundTasks]:
        """Start a renewer whose only state is what the directory contains."""
        tasks = BackgroundTasks()
        rng = random.Random(1)
        return CertificateRenewer(
            lambda: self.hosts, CertificateCache(self.folder), lambda: self, self.clock, rng, tasks
        ), tasks

    async def run_once(self) -> None:
        renewal, tasks = self.make_renewal()
        await renewal.check()
        await tasks.join()
