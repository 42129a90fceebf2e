"""`--skip-auth-preflight`: which requests pass without credentials, and what the application gets."""

from collections.abc import Iterator

import pytest

from tests.support.harness import HttpResponse, replica_command
from tests.support.middleware_rig import (
    ANN_CREDENTIALS,
    ANN_ENTRY,
    MultiServiceLoadBalancer,
    get_received_header,
)
from tests.support.variants import VARIANTS

PREFLIGHT = {"Origin": "https://app.example", "Access-Control-Request-Method": "PUT"}
PROTECTIONS: dict[str, dict[str, object]] = {
    "password": {"basic_auth": [ANN_ENTRY]},
    "delegated": {"forward_auth": "service://auth/verify", "forward_auth_header": ["Remote-Groups"]},
}


def make_services(*, skip_preflight: bool) -> dict[str, dict[str, object]]:
    common = {"command": replica_command("documents"), "skip_auth_preflight": skip_preflight}
    office: dict[str, object] = {"allow": ["192.0.2.0/24"], "basic_auth": [ANN_ENTRY], "replicas": 0}
    protected = {name: {**common, **options} for name, options in {**PROTECTIONS, "office": office}.items()}
    return {"auth": {}, **protected}


@pytest.fixture(scope="module", params=VARIANTS)
def lb(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[MultiServiceLoadBalancer]:
    folder = tmp_path_factory.mktemp("preflight")
    with MultiServiceLoadBalancer(
        folder, make_services(skip_preflight=True), *VARIANTS[request.param]
    ) as running:
        yield running


def send(
    lb: MultiServiceLoadBalancer, site: str, headers: dict[str, str], body: bytes | None = None
) -> HttpResponse:
    return lb.call("OPTIONS", "/", body, {"Host": f"{site}.example", **headers})


def test_a_preflight_reaches_the_application_without_an_identity(lb: MultiServiceLoadBalancer) -> None:
    claimed = {**PREFLIGHT, **ANN_CREDENTIALS, "Remote_User": "ann", "Remote-Groups": "staff"}
    reply = send(lb, "password", claimed)
    assert get_received_header(reply, "Remote-User") == get_received_header(reply, "Authorization") == []
    reply = send(lb, "delegated", claimed)
    assert get_received_header(reply, "Remote-User") == get_received_header(reply, "Remote-Groups") == []


@pytest.mark.parametrize(("site", "status"), [("password", 401), ("delegated", 302)])
def test_other_requests_still_need_credentials(lb: MultiServiceLoadBalancer, site: str, status: int) -> None:
    replies = [
        lb.get(site, "/", PREFLIGHT),
        *[send(lb, site, {name: value}) for name, value in PREFLIGHT.items()],
        send(lb, site, PREFLIGHT, b"body"),
        send(lb, site, {**PREFLIGHT, "X-HTTP-Method-Override": "GET"}),
        send(lb, site, {**PREFLIGHT, "Connection": "upgrade", "Upgrade": "websocket"}),
    ]
    assert {reply.status for reply in replies} == {status}


def test_the_address_list_still_applies(lb: MultiServiceLoadBalancer) -> None:
    assert send(lb, "office", PREFLIGHT).status == 403


def test_apply_switches_the_exemption(lb: MultiServiceLoadBalancer) -> None:
    for skips, statuses in ((False, [401, 302]), (True, [200, 200])):
        lb.apply(make_services(skip_preflight=skips))
        assert [send(lb, site, PREFLIGHT).status for site in PROTECTIONS] == statuses
