"""Fails a deployment whose command has written a database that no replica would see. No I/O."""

from loadbalancer.api.advice import advise_on_discarding
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.problems import Problem
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.errors import BackendError
from loadbalancer.platform.jobs.runner import Job
from loadbalancer.platform.state.effective_config import EffectiveConfig


def reject_job_data(job: Job, spec: ServiceSpec, config: EffectiveConfig) -> None:
    """Raise `BackendError` if the container of a finished command is kept for the files that it has."""
    data = job.kept_data
    if data is None or not data.files:
        return

    paths = sorted({f"{file.directory}/" if file.directory else str(file.path) for file in data.files})
    is_compose = spec.container_template is not None

    key = "`volumes`" if is_compose else "`volume`"
    keeping = f"to keep it, mount a named volume there with {key}"
    if not all(file.directory for file in data.files):
        keeping = f"to keep it, use a directory without code, and mount a named volume there with {key}"

    discarding = advise_on_discarding(config.data.disposable, paths, is_compose=is_compose)

    summary = (
        f"the {job.request.kind} command has written data outside its volumes, which no replica would see: "
        f"{', '.join(paths)} in the container {data.name}"
    )
    raise BackendError(Problem(summary, keeping, discarding), code=ErrorCode.PRE_DEPLOY_FAILED)
