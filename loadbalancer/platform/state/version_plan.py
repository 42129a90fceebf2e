"""Decides which version a request creates. No I/O.

Every version comes from `plan_version`. `serve`, `apply`, `deploy` and `up` differ only in their request.
"""

from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Literal

from loadbalancer.config.diff import diff_part
from loadbalancer.config.procfile import strip_procfile
from loadbalancer.config.request_settings import RequestSettings
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.fleet.model.external import assign_ring_numbers
from loadbalancer.platform.state import config_merge
from loadbalancer.platform.state.desired import DesiredService


@dataclass(frozen=True, slots=True, kw_only=True)
class VersionRequest:
    """What a command wants a service to run.

    Args:
        settings: The configured request settings, or None to keep those of the running version.
        cause: `deploy` creates a version even if nothing differs, which restarts the replicas.
        force: Whether every field of `spec` counts. Otherwise only those count that were edited since the
            configuration was last applied, so that the effects of `deploy` and `rollback` stay.
        keeps_variables: Whether a forced request keeps the variables that only `deploy` has set.
        resolves_image: Whether to deploy the image to which the tag points now. Otherwise an unchanged tag
            keeps its image, so that an unrelated change never deploys another build.
        image_id: That image, if the client has uploaded it.
        copies_folder: Whether to copy `folder` again although its path is unchanged, or to use the
            uploaded folder although its digest is.
        commit: The Git commit of the code in `spec`.
        commit_subject: The first line of that commit's message.
        deployed_variables: The names of the variables that this `deploy` sets or removes.
    """

    spec: ServiceSpec
    settings: RequestSettings | None = None
    cause: Literal["config", "deploy"] = "config"
    force: bool = False
    keeps_variables: bool = False
    resolves_image: bool = False
    image_id: str | None = None
    copies_folder: bool = False
    commit: str | None = None
    commit_subject: str | None = None
    deployed_variables: Collection[str] = ()


@dataclass(frozen=True, slots=True)
class VersionPlan:
    """The version that serves after a request.

    Args:
        version: A new version has yet to be numbered and prepared.
        is_new: If false, the version that serves or is being rolled out already fits the request.
        fields: The fields in which a new version differs from that one, such as `image` or `env.NAME`.
        settings: The version's request settings.
    """

    version: ServiceVersion
    is_new: bool
    fields: tuple[str, ...] = ()
    settings: RequestSettings = field(default_factory=RequestSettings)


def plan_version(desired: DesiredService, request: VersionRequest) -> VersionPlan:
    """Merge `request` into the version that serves once the running deployment, if any, has succeeded."""
    applied = desired.expected_spec
    base = desired.expected_version
    spec = request.spec
    settings = request.settings or RequestSettings()
    fields = []
    if base is not None:
        if request.force and request.keeps_variables:
            spec = config_merge.add_deployed_variables(spec, base, applied)

        # Both sides are compared as configured. What a Procfile has contributed is no edit, and hides none.
        previous = base.spec if request.force else applied or spec
        spec = config_merge.merge_spec(strip_procfile(previous), strip_procfile(spec), base.spec)
        fields = [*diff_part(base.spec, spec)]
        if request.resolves_image and spec.image and "image" not in fields:
            fields.append("image")
        if request.copies_folder and spec.folder and spec.files:
            spec = spec.model_copy(update={"files": ""})
            fields.append("folder")
        if request.copies_folder and spec.code and "code" not in fields:
            spec = spec.model_copy(update={"files": request.spec.files})
            fields.append("code")

        present = complete_settings(desired, base, settings)
        settings = _merge_settings(desired, present, request, base.spec, spec)
        fields += [key for key in diff_part(present, settings) if key not in fields]
        if not fields and request.cause == "config":
            return VersionPlan(base, is_new=False, settings=present)

    has_requested_code = spec.code == request.spec.code
    version = ServiceVersion(
        spec=spec,
        cause=request.cause,
        image_id=_choose_image(spec, base, request),
        commit=request.commit if has_requested_code else None,
        commit_subject=request.commit_subject if has_requested_code else None,
        configured_env=_list_configured_variables(spec, base, request),
        default_heartbeat_host=_choose_heartbeat_host(spec, settings),
        upstream_numbers=assign_ring_numbers(spec.upstream, base),
    )
    return VersionPlan(version, is_new=True, fields=tuple(fields), settings=settings)


def complete_settings(
    desired: DesiredService, version: ServiceVersion, configured: RequestSettings
) -> RequestSettings:
    """Return the settings of the version on which a request builds.

    If a removed service returns with a version that inherits its settings, that gets the `configured` ones.
    """
    stored = desired.settings.get(version.number)
    if stored is None or not stored.is_inherited:
        return desired.get_settings(version.number)
    return stored.complete(configured, has_own_headers=bool(version.spec.upstream)).effective


def _merge_settings(
    desired: DesiredService,
    present: RequestSettings,
    request: VersionRequest,
    base: ServiceSpec,
    new: ServiceSpec,
) -> RequestSettings:
    """Return the settings of the version `new`, which builds on a version with the `present` settings.

    The present settings differ from those last configured only after a rollback. The file then describes
    newer code than the one that runs. Its settings belong to that code, so they return in full as soon as the
    file names other code. Until then, only the edited keys count.
    """
    if request.settings is None:
        return present

    applied = desired.expected_spec or request.spec
    has_other_code = config_merge.names_other_code(applied, request.spec) or config_merge.names_other_code(
        base, new
    )
    if request.force or has_other_code:
        return request.settings

    config = desired.expected_config
    return present.with_edits(config.settings if config else request.settings, request.settings)


def _choose_image(spec: ServiceSpec, base: ServiceVersion | None, request: VersionRequest) -> str | None:
    """Return the ID of the new version's image, or None if its preparation must look up the tag."""
    if request.resolves_image or base is None:
        return request.image_id
    if spec.container_template is not None:
        return spec.container_template.image_id
    return base.image_id if spec.image == base.spec.image else None


def _choose_heartbeat_host(spec: ServiceSpec, settings: RequestSettings) -> str:
    """Return a host that the application accepts. Django, for one, rejects the address of a replica."""
    # External servers and the clones of a container have defaults of their own.
    if spec.upstream or spec.container_template:
        return ""

    redirected = settings.options.redirect_host
    return next((host for host in settings.hosts if host not in redirected and "*" not in host), "")


def _list_configured_variables(
    spec: ServiceSpec, base: ServiceVersion | None, request: VersionRequest
) -> tuple[str, ...]:
    inherited = {*base.configured_env} - {*request.deployed_variables} if base else set()
    configured = set(request.spec.env if request.cause == "config" else ())
    return tuple(name for name, value in spec.env if name in inherited or (name, value) in configured)
