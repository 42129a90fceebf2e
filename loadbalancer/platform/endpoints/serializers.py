"""Converts the server's values to the response types of the same name in `api`.

Each field is spelled out, so that mypy reports a field that is renamed on one side only, and so that a new
internal field is not published by accident.
"""

from loadbalancer.api import status, uploads
from loadbalancer.api.commands import list_commands
from loadbalancer.api.jobs import JobState
from loadbalancer.api.problems import Problem, split_output
from loadbalancer.artifacts.folders.manager import FolderUploadResult
from loadbalancer.artifacts.image import ImageUploadResult
from loadbalancer.platform.certificates.status import CertificateState
from loadbalancer.platform.jobs.runner import Job
from loadbalancer.platform.status.summary import ServiceSummary, StatusProblem
from loadbalancer.telemetry.rates import TrafficStats


def serialize_started_job(job: Job) -> JobState:
    state = job.describe()
    if job.request.runs_in is None and job.instance.anonymous_volumes:
        state["unshared_volumes"] = list(job.instance.anonymous_volumes)
    return state


def serialize_image_upload(image_upload: ImageUploadResult) -> uploads.ImageUploadResult:
    return {
        "missing": image_upload.missing,
        "image": image_upload.image,
        "image_id": image_upload.image_id,
        "warnings": image_upload.warnings,
    }


def serialize_folder_upload(folder_upload: FolderUploadResult) -> uploads.FolderUploadResult:
    return {"missing": folder_upload.missing, "folder": folder_upload.folder}


def serialize_certificate(certificate: CertificateState) -> status.CertificateState:
    return {
        "name": certificate.name,
        "hosts": certificate.hosts,
        "source": certificate.source,
        "state": certificate.state.value,
        "ends": certificate.ends,
        "renews": certificate.renews,
        "trouble": certificate.trouble,
        "remedy": certificate.remedy,
        "commands": list_commands(certificate.remedy),
    }


def serialize_traffic(traffic: TrafficStats) -> status.TrafficStats:
    return {
        "requests": traffic.requests,
        "errors": traffic.errors,
        "p50": traffic.p50,
        "p99": traffic.p99,
        "abandoned": traffic.abandoned,
    }


def serialize_problem(problem: StatusProblem) -> status.StatusProblem:
    parts = Problem(problem.trouble, problem.remedy, output=split_output(problem.output))
    serialized: status.StatusProblem = {
        "level": problem.level.value,
        "title": problem.title,
        "trouble": problem.trouble,
        "remedy": problem.remedy,
        "commands": list_commands(problem.remedy),
        "output": problem.output,
        "problem": parts.as_dict(),
        "services": list(problem.services),
        "logs": problem.logs,
        "replica": problem.replica,
        "deployment": problem.deployment,
        "warning": problem.warning,
    }
    if problem.code:
        serialized["code"] = problem.code.value
    return serialized


def serialize_service(service: ServiceSummary) -> status.ServiceSummary:
    return {
        "service": service.service,
        "addresses": service.addresses,
        "state": service.state.value,
        "level": service.level.value,
        "N": service.N,
        "up": service.up,
        "version": service.version,
        "traffic": serialize_traffic(service.traffic),
        "certificate": serialize_certificate(service.certificate) if service.certificate else None,
        "front": list(service.front),
        "drift": list(service.drift),
        "has_web": service.has_web,
        "workers": list(service.workers),
        "served_by": service.served_by.value,
        "buffering": service.buffering,
        "cron": list(service.cron),
        "commit": service.commit,
        "project": service.project,
        "destination": service.destination,
        "drift_advice": list(service.drift_advice),
        "deploying": service.deploying,
        "urls": list(service.urls),
        "is_moved": service.is_moved,
        "retries": service.retries,
        "hedges": service.hedges,
    }
