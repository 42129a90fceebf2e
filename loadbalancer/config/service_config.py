"""The one value that describes a service. What is stored is also what runs. No I/O.

Its parts follow the manual's kinds of keys:

    version      `spec` and `settings`   a rollback restores them
    operation    `operation`             a rollback keeps the newest values
    data         `data`                  no rollback changes it

It is saved with its service, so that one write puts it into effect together with a version. It includes
password hashes, because a standby that lacks the htpasswd file would otherwise reject every user.
"""

from collections.abc import Sequence
from typing import Self

from pydantic import BaseModel, ConfigDict, Field

from loadbalancer.config.options.data import DataOptions
from loadbalancer.config.options.operation import OperationOptions
from loadbalancer.config.request_settings import RequestSettings
from loadbalancer.config.service_spec import ServiceSpec


class ServiceConfig(BaseModel):
    """A service's configuration.

    Args:
        spec: How to run the replicas of a new version.
        settings: How the proxy treats that version's requests.
        operation: The build and release commands are among these options, and not part of a version, so that
            a rollback cannot make later deployments skip them.
        start_first: See `PoolOptions`.
        worker_memory_restart: The `max-memory-restart` of each process type that has its own. It is no part
            of a version, so an edit restarts nothing, and a rollback keeps it.
    """

    model_config = ConfigDict(frozen=True)

    spec: ServiceSpec = ServiceSpec()
    settings: RequestSettings = RequestSettings()
    operation: OperationOptions = Field(default=OperationOptions.select(), repr=False)
    data: DataOptions = DataOptions.select()
    start_first: tuple[str, ...] = ()
    worker_memory_restart: dict[str, str] = {}

    def with_version(self, spec: ServiceSpec, settings: RequestSettings) -> Self:
        return self.model_copy(update={"spec": spec, "settings": settings})

    def with_spec(self, spec: ServiceSpec) -> Self:
        return self.with_version(spec, self.settings)

    def with_settings(self, settings: RequestSettings) -> Self:
        return self.with_version(self.spec, settings)

    def with_persistent_paths(self, paths: Sequence[str]) -> Self:
        return self.model_copy(update={"data": self.data.model_copy(update={"persist": tuple(paths)})})
