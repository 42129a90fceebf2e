"""Tells a deployment's page check which pages a version's static files provide. No I/O."""

from loadbalancer.artifacts.static.store import StaticManifest
from loadbalancer.proxy.message.path_normalization import resolve_file_path
from loadbalancer.proxy.static.site import StaticSite
from loadbalancer.routing.static_plan import StaticPlan


def has_static_page(plan: StaticPlan, manifest: StaticManifest, target: str) -> bool:
    """Return whether a browser that navigates to `target` gets a file, or a redirect to one.

    The rules are those of `proxy.core.static_handler`, without the access controls.

    Args:
        manifest: The files of the plan's current version.
        target: The path and query string, after `strip-path`.
    """
    path = resolve_file_path(target.partition("?")[0].encode())
    if path is None or plan.current is None:
        return False

    site = StaticSite(plan, {plan.current.key: manifest}, objects="")
    if site.find(path) or site.find(path + b"/") or site.find_spa_index(path):
        return True

    # Replicas keep their own routes, such as `/login` beside a `login.html`.
    return not plan.needs_replicas and site.find_clean_url(path) is not None
