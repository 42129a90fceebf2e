"""Tells whether a project is as the previous `up` has left it, so that Compose has nothing to do. No I/O.

A successful `up` stores a hash of the files, of the containers and of the deployed templates. An edit, a
rollback, or a command of Compose that replaces a container gives another hash.
"""

import hashlib
import json
from collections.abc import Mapping

from loadbalancer.cli.compose.reading.image import Image
from loadbalancer.cli.compose.reading.model import get_image
from loadbalancer.cli.compose.reading.observed import ObservedProject, get_health
from loadbalancer.cli.compose.reading.plan import Plan
from loadbalancer.cli.compose.steps import templates
from loadbalancer.config.image_record import ImageRecord, compute_content_digest

_LOCAL_PULL_POLICIES = (None, "missing", "if_not_present", "never", "build")
"""With any other policy, only a registry knows whether a service is up to date."""


def compute(plan: Plan, observed: ObservedProject, deployed: templates.Templates) -> str:
    """Return the hash, given the templates of all web services and workers of the plan."""
    networks = {found["Id"]: sorted(found["NetworkSettings"]["Networks"]) for found in observed.containers}
    bodies = {name: [template.image_id, template.body] for name, template in deployed.items()}
    return hashlib.sha256(json.dumps([plan.model, networks, bodies], sort_keys=True).encode()).hexdigest()


def is_unchanged(stored: str, plan: Plan, observed: ObservedProject, images: Mapping[str, Image]) -> bool:
    """Return whether the hash is the stored one, and each service runs the image that its name stands for."""
    current: templates.Templates = {}
    for web in plan.webs:
        current |= templates.get_current(web, observed)
    if compute(plan, observed, current) != stored:
        return False

    # Compose tells images apart by their IDs, and a load balancer by their content.
    used = [(name, template.image_record) for name, template in current.items()]
    for name in (*plan.before, *plan.after):
        used += [(name, ImageRecord(container["Image"])) for container in observed.list_plain(name)]

    named = {name: ImageRecord(image["Id"], compute_content_digest(image)) for name, image in images.items()}
    return all(record.has_same_content(named.get(get_image(plan.model, name))) for name, record in used)


def is_settled(plan: Plan, observed: ObservedProject, service: str) -> bool:
    """Return whether `docker compose up` would neither start, pull nor wait for an unchanged service."""
    containers = observed.list_plain(service)
    if not containers or plan.model["services"][service].get("pull_policy") not in _LOCAL_PULL_POLICIES:
        return False
    states = {(container["State"]["Status"], get_health(container)) for container in containers}
    return states <= {("running", ""), ("running", "healthy")}
