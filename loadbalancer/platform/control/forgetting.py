"""Carries out `forget`, which needs consent if it deletes data with the versions of a removed service."""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from loadbalancer.api.findings import Finding, Kind
from loadbalancer.config.service_spec import get_spec
from loadbalancer.fleet.model.backend import FullBackend
from loadbalancer.fleet.model.storage import StateCorruptedError
from loadbalancer.platform.control.service_manager import ServiceManager
from loadbalancer.platform.deploy.version_folder import make_data_rules
from loadbalancer.platform.plan.checks.advice import list_paths
from loadbalancer.platform.plan.checks.consent import require_consent
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.platform.status.kept_data import advise_on_copying


class ForgetCommand:
    """Both methods raise the errors of `DesiredServiceList.check_retired`.

    Args:
        make_backend: Creates the backend of the named service, without opening it.
    """

    def __init__(self, manager: ServiceManager, make_backend: Callable[[str], FullBackend]) -> None:
        self._manager = manager
        self._make_backend = make_backend

    async def plan(self, name: str) -> list[Finding]:
        findings, _ = await self._find_data(name)
        return findings

    async def run(self, name: str, consent: str) -> Path | None:
        """See `ServiceManager.forget`."""
        findings, container_ids = await self._find_data(name)
        require_consent(findings, consent)
        return await self._manager.forget(name, container_ids)

    async def _find_data(self, name: str) -> tuple[list[Finding], list[str]]:
        """Return the questions, and the IDs of the containers that they name."""
        self._manager.store.desired.check_retired(name)
        backend = self._make_backend(name)

        containers = [kept for kept in await backend.list_kept_data() if kept.service == name]
        names = [kept.name for kept in containers]
        findings = []
        if names:
            text = f"the data in the stopped containers would be deleted: {list_paths(names)}"
            findings.append(Finding(Kind.DELETES_FILES, name, text, [advise_on_copying(names[0])], "data"))
        findings += await _check_last_folder(name, backend)
        return findings, [kept.id for kept in containers]


async def _check_last_folder(name: str, backend: FullBackend) -> list[Finding]:
    """Look into the last version folder of a service with processes. The others were left with consent."""
    saved = None
    with suppress(StateCorruptedError):  # `forget` is the way to get rid of such a state.
        saved = await DesiredService.load(backend.storage)
    if saved is None or not (spec := get_spec(saved.current_version)).files:
        return []

    rules = make_data_rules((), saved.config.data.disposable if saved.config else (), spec)
    data = await backend.folders().compare_data(spec.files, "", rules)
    if not data.written:
        return []

    text = f"it has written data outside persist that would be deleted: {list_paths(data.written)}"
    return [
        Finding(Kind.DELETES_FILES, name, text, [f"to keep it, copy it from {data.running_folder}"], "data")
    ]
