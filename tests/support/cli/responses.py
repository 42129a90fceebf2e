"""Responses of the admin API, and their rendering by the CLI."""

from typing import Any

from rich.console import Console

from loadbalancer.api.problems import Problem
from loadbalancer.cli.follow.status_render import render_status as picture


def make_deployment(stage: str, replaced: int = 0, reason: str | None = None) -> Any:
    return {
        "id": 7,
        "state": stage,
        "from": {"version": 1, "image": "shop:1", "image_id": "sha256:1"},
        "to": {"version": 2, "image": "shop:2", "image_id": "sha256:2"},
        "replaced": replaced,
        "total": 3,
        "reason": reason,
        "since": "2026-11-25T09:00:00Z",
    }


def make_row(hostname: str, requests: int, identifier: str | None = "a") -> Any:
    return {
        "hostname": hostname,
        "state": "up",
        "load": "normal",
        "version": 2,
        "image": "shop:2",
        "in_flight": 3,
        "requests": requests,
        "failures": 1,
        "restarts": 0,
        "reason": None,
        "id": identifier,
        "node": None,
        "weight": 1,
        "condition": None,
        "avoided": None,
    }


def make_traffic(**fields: Any) -> Any:
    return {"requests": 0, "errors": 0, "p50": None, "p99": None, "abandoned": 0, **fields}


def make_summary(service: str, **fields: Any) -> Any:
    """Return a service's row of `GET /lb/status`. The service serves unless `fields` say otherwise."""
    return {
        "service": service,
        "addresses": ["*"],
        "state": "serving",
        "level": "good",
        "N": 1,
        "up": 1,
        "version": 1,
        "traffic": make_traffic(),
        "certificate": None,
        "front": [],
        "drift": [],
        "has_web": True,
        "workers": [],
        "served_by": "replicas",
        "buffering": None,
        "cron": [],
        "commit": None,
        "project": None,
        "destination": "",
        "drift_advice": [],
        "deploying": None,
        "urls": [],
        "is_moved": False,
        "retries": 0,
        "hedges": 0,
        **fields,
    }


def make_problem(service: str, trouble: str, **fields: Any) -> Any:
    return {
        "level": "bad",
        "title": "down",
        "trouble": trouble,
        "remedy": "",
        "commands": [],
        "output": "",
        "problem": Problem(trouble).as_dict(),
        "services": [service],
        "logs": None,
        "replica": None,
        "deployment": None,
        "warning": "",
        **fields,
    }


def make_status(service: str, **fields: Any) -> Any:
    """Return the response of `GET /lb/status` for one service, whose row is that of `make_summary`."""
    row = make_summary(service, **fields)
    return {
        "level": "good",
        "verdict": "Serving",
        "verdict_commands": [],
        "problems": [] if row["state"] == "serving" else [make_problem(service, f"it is {row['state']}")],
        "services": [row],
        "certificates": [],
        "service": service,
        "replicas": {},
    }


def make_services(*names: str, **fields: Any) -> Any:
    """Return the response of `GET /lb/services`."""
    return {"services": [{"service": name, "project": None} for name in names], "owners": {}, **fields}


def make_history(*versions: Any, **fields: Any) -> Any:
    """Return the response of `GET /lb/versions`."""
    return {
        "versions": list(versions),
        "lost": [],
        "deployments": [],
        "last_change": {"started_at": None},
        "drift": [],
        "project": None,
        "destination": "",
        "held_controls": [],
        **fields,
    }


def make_applied(*changes: Any, **fields: Any) -> Any:
    """Return the response of `PUT /lb/services`."""
    return {
        "plan": {"changes": list(changes), "notes": []},
        "after_restart": [],
        "failure_details": [],
        "deploying": [],
        "deployments": {},
        "drift": {},
        "running": {},
        **fields,
    }


def render_status(seen: Any, named: bool = False) -> str:
    console = Console(width=80, color_system=None)
    with console.capture() as captured:
        console.print(
            picture(
                seen, {each["hostname"]: 2057 for each in seen["fleet"]["replicas"]}, is_service_named=named
            )
        )
    return captured.get()


def make_rollback(deployment: Any = None, **fields: Any) -> Any:
    """Return the response of `POST /lb/rollback`, in which the default service goes back to version 1."""
    service = {"service": "default", "from_version": 2, "to_version": 1, "undone": None}
    service |= {"stricter_controls": [], "left_out_routes": [], "dropped_routes": [], **fields}
    if deployment is not None:
        service["deployment"] = deployment
    return {
        "has_failed": False,
        "changed_at": None,
        "is_deploying": False,
        "services": [service],
        "removed": [],
        "restored": [],
        "kept": [],
        "notes": [],
    }
