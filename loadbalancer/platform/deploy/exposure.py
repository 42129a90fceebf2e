"""Refuses a protected replica whose port other machines can reach without the access controls. No I/O."""

from loadbalancer.config.options.requests import RequestOptions
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.rules.exit_reasons import EXPOSURE_HINT, EXPOSURE_RISK
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode


def check_exposure(instance: Instance, options: RequestOptions) -> Reason | None:
    """Return why an instance must not serve with these options, or None if it may.

    Only `$PORT` counts. Another port, such as one for metrics, is not behind the controls anyway.
    """
    addresses = [address for address in instance.exposed_addresses if address.endswith(f":{instance.port}")]
    is_protected = options.is_protected or any(route.is_protected for route in options.route.values())
    if not (addresses and is_protected):
        return None

    reason = Reason(
        f"{instance.identity.hostname} listens on {', '.join(addresses)}: {EXPOSURE_RISK}",
        ReasonCode.PORT_EXPOSED,
    )
    return reason.advise(EXPOSURE_HINT, "if a firewall closes its port, deploy with --yes")
