"""Decides which version a request creates. No I/O.

Every version comes from `plan_version`. `serve`, `apply`, `deploy` and `up` differ only in their request.
"""

from collections.abc import Collection
from dataclasses import dataclass
from typing import Literal

from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.fleet.state import config_merge
from loadbalancer.fleet.state.desired import DesiredFleet


@dataclass(frozen=True, slots=True, kw_only=True)
class VersionRequest:
    """What a command wants a service to run.

    Args:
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
    """

    version: ServiceVersion
    is_new: bool
    fields: tuple[str, ...] = ()


def plan_version(desired: DesiredFleet, request: VersionRequest) -> VersionPlan:
    """Merge `request` into the version that serves once the running deployment, if any, has succeeded."""
    applied, base = desired.baseline
    spec = request.spec
    fields = []
    if base is not None:
        if request.force and request.keeps_variables:
            spec = config_merge.add_deployed_variables(spec, base, applied)
        previous = base.spec if request.force else applied or spec
        spec = config_merge.merge_spec(previous, spec, base.spec)
        fields = config_merge.diff_fields(base.spec, spec)
        if request.resolves_image and spec.image and "image" not in fields:
            fields.append("image")
        if request.copies_folder and spec.folder and spec.files:
            spec = spec.model_copy(update={"files": ""})
            fields.append("folder")
        if request.copies_folder and spec.code and "code" not in fields:
            spec = spec.model_copy(update={"files": request.spec.files})
            fields.append("code")
        if not fields and request.cause == "config":
            return VersionPlan(base, is_new=False)

    has_requested_code = spec.code == request.spec.code
    version = ServiceVersion(
        spec=spec,
        cause=request.cause,
        image_id=_choose_image(spec, base, request),
        commit=request.commit if has_requested_code else None,
        commit_subject=request.commit_subject if has_requested_code else None,
        configured_env=_list_configured_variables(spec, base, request),
    )
    return VersionPlan(version, is_new=True, fields=tuple(fields))


def _choose_image(spec: ServiceSpec, base: ServiceVersion | None, request: VersionRequest) -> str | None:
    """Return the ID of the new version's image, or None if its preparation must look up the tag."""
    if request.resolves_image or base is None:
        return request.image_id
    if spec.container_template is not None:
        return spec.container_template.image_id
    return base.image_id if spec.image == base.spec.image else None


def _list_configured_variables(
    spec: ServiceSpec, base: ServiceVersion | None, request: VersionRequest
) -> tuple[str, ...]:
    inherited = {*base.configured_env} - {*request.deployed_variables} if base else set()
    configured = request.spec.env if request.cause == "config" else ()
    return tuple(name for name, value in spec.env if name in inherited or (name, value) in configured)
