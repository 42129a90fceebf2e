"""Converts the server's values to the response types of the same name in `api`.

Each field is spelled out, so that mypy reports a field that is renamed on one side only, and so that a new
internal field is not published by accident.
"""

from typing import cast

from loadbalancer.api import deployments, jobs, replicas, status, uploads
from loadbalancer.api.commands import list_commands
from loadbalancer.artifacts.folder_manager import FolderUploadResult
from loadbalancer.artifacts.image import ImageUploadResult
from loadbalancer.fleet.api_views import (
    FleetState,
    KnownVersion,
    ProcessTypeState,
    ReplicaState,
    ScalingState,
    format_timestamp,
)
from loadbalancer.fleet.cron import CronJobView, CronRunView
from loadbalancer.fleet.jobs import Job, JobState
from loadbalancer.fleet.model.reason_codes import Reason
from loadbalancer.fleet.resource_usage import ResourceUsage
from loadbalancer.fleet.state.desired import Deployment
from loadbalancer.fleet.state.variables import Variable
from loadbalancer.status.summary import BufferingSummary, MiddlewareSummary, ServiceSummary, StatusProblem
from loadbalancer.telemetry.rates import TrafficStats
from loadbalancer.tls.status import CertificateState


def serialize_replica(replica: ReplicaState) -> replicas.ReplicaState:
    return {
        "hostname": replica.hostname,
        "number": replica.number,
        "state": replica.state,
        "address": replica.address,
        "id": replica.id,
        "version": replica.version,
        "image": replica.image,
        "in_flight": replica.in_flight,
        "requests": replica.requests,
        "failures": replica.failures,
        "missed": replica.missed,
        "restarts": replica.restarts,
        "since": replica.since,
        "load": replica.load,
        "reason": replica.reason,
        "node": replica.node,
    }


def serialize_fleet(fleet: FleetState) -> replicas.FleetState:
    return {"desired": fleet.desired, "replicas": [*map(serialize_replica, fleet.replicas)]}


def serialize_process_type(process_type: ProcessTypeState) -> replicas.ProcessTypeState:
    return {
        "name": process_type.name,
        "desired": process_type.desired,
        "up": process_type.up,
        "replicas": [*map(serialize_replica, process_type.replicas)],
    }


def serialize_scaling(scaling: ScalingState) -> replicas.ScalingState:
    return {
        "state": scaling.state,
        "target": scaling.target,
        "min_replicas": scaling.min_replicas,
        "max_replicas": scaling.max_replicas,
        "concurrency": scaling.concurrency,
        "average": scaling.average,
        "panic_average": scaling.panic_average,
        "wanted": scaling.wanted,
        "had": scaling.had,
        "reason": scaling.reason,
        "since": scaling.since,
        "reason_code": scaling.reason_code,
    }


def serialize_usage(usage: ResourceUsage) -> replicas.ResourceUsage:
    return {"memory_bytes": usage.memory_bytes, "cpu_percent": usage.cpu_percent}


def serialize_version(version: KnownVersion) -> deployments.KnownVersion:
    return {
        "version": version.version,
        "image": version.image,
        "command": version.command,
        "since": version.since,
        "current": version.current,
        "good": version.good,
        "replicas": version.replicas,
        "changes": version.changes,
        "folder": version.folder,
        "image_id": version.image_id,
        "cause": version.cause,
        "created_at": version.created_at,
        "commit": version.commit,
        "commit_subject": version.commit_subject,
        "rejected": version.rejected,
        "compared_with": version.compared_with,
    }


def serialize_deployment(record: Deployment) -> deployments.DeploymentSummary:
    reason = Reason.from_source(record.reason or "")
    return {
        "id": record.id,
        "version": record.new,
        "from_version": record.old,
        "state": cast("deployments.Stage", record.reported_stage.value),
        "cause": record.cause,
        "has_failed": record.has_failed,
        "reason": reason.summary or None,
        "output": reason.output,
        "since": format_timestamp(record.since),
        "started_at": format_timestamp(record.started_at) if record.started_at else None,
        "ended_at": format_timestamp(record.ended_at) if record.ended_at else None,
        "commit": record.commit,
        "commit_subject": record.commit_subject,
        "changes": list(record.changes),
    }


def serialize_variable(variable: Variable) -> deployments.Variable:
    return {"name": variable.name, "source": variable.source, "process": variable.process}


def serialize_job(job: JobState) -> jobs.JobState:
    return {
        "id": job.id,
        "kind": job.kind,
        "version": job.version,
        "state": job.state,
        "started": job.started,
        "finished": job.finished,
        "exit_status": job.exit_status,
        "reason": job.reason,
        "reason_code": job.reason_code,
        "lines": job.lines,
    }


def serialize_started_job(job: Job) -> jobs.JobState:
    state = serialize_job(job.describe())
    if job.request.runs_in is None and job.instance.anonymous_volumes:
        state["unshared_volumes"] = [*job.instance.anonymous_volumes]
    return state


def serialize_cron_run(cron_run: CronRunView) -> jobs.CronRunView:
    return {
        "status": cron_run.status,
        "time": cron_run.time,
        "reason": cron_run.reason,
        "count": cron_run.count,
        "until": cron_run.until,
        "manual": cron_run.manual,
        "version": cron_run.version,
        "job": cron_run.job,
        "exit_status": cron_run.exit_status,
        "finished_at": cron_run.finished_at,
    }


def serialize_cron_job(cron_job: CronJobView) -> jobs.CronJobView:
    return {
        "name": cron_job.name,
        "schedule": cron_job.schedule,
        "timezone": cron_job.timezone,
        "command": cron_job.command,
        "timeout": cron_job.timeout,
        "next_time": cron_job.next_time,
        "last_run": serialize_cron_run(cron_job.last_run) if cron_job.last_run else None,
        "last_success": cron_job.last_success,
        "problem": serialize_cron_run(cron_job.problem) if cron_job.problem else None,
    }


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
    return {"requests": traffic.requests, "errors": traffic.errors, "p50": traffic.p50, "p99": traffic.p99}


def serialize_problem(problem: StatusProblem) -> status.StatusProblem:
    return {
        "level": problem.level.value,
        "title": problem.title,
        "trouble": problem.trouble,
        "remedy": problem.remedy,
        "commands": list_commands(problem.remedy),
        "output": problem.output,
        "services": [*problem.services],
        "logs": problem.logs,
        "replica": problem.replica,
        "deployment": problem.deployment,
        "warning": problem.warning,
    }


def serialize_buffering(buffering: BufferingSummary) -> status.BufferingSummary:
    return {"option": buffering.option, "is_active": buffering.is_active}


def serialize_middleware(middleware: MiddlewareSummary) -> status.MiddlewareSummary:
    return {"rule": middleware.rule, "value": middleware.value, "refused": middleware.refused}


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
        "front": [*map(serialize_middleware, service.front)],
        "drift": [*service.drift],
        "has_web": service.has_web,
        "workers": [*map(serialize_process_type, service.workers)],
        "served_by": service.served_by.value,
        "buffering": serialize_buffering(service.buffering) if service.buffering else None,
        "cron": [*map(serialize_cron_job, service.cron)],
        "commit": service.commit,
        "project": service.project,
        "drift_advice": [*service.drift_advice],
        "deploying": service.deploying,
        "urls": [*service.urls],
    }
