"""A browser sends a password to every path of a host, but the application never gets it."""

import random
from unittest import mock

import pytest

from loadbalancer.config.services import ServiceSettings
from loadbalancer.config.settings import Settings
from loadbalancer.proxy.message.raw_head import get_header_values
from loadbalancer.proxy.middleware import password_remover
from loadbalancer.proxy.middleware.password_checks import MAX_PENDING_CHECKS
from loadbalancer.proxy.middleware.password_remover import PasswordRemover
from loadbalancer.proxy.services.host_users import collect_host_users
from loadbalancer.proxy.services.registry import ServiceRegistry
from tests.support.middleware_rig import ANN_CREDENTIALS, ANN_ENTRY, make_basic_auth_header, make_user_entry
from tests.support.proxy.middleware import admission_status, make_context
from tests.support.proxy.rig import CLIENT

OWN_PASSWORD = make_basic_auth_header("ann", "of the application")
PASSWORD = {"basic_auth": [ANN_ENTRY]}


async def list_forwarded(middleware, headers):
    context = make_context(CLIENT, **headers)
    for step in middleware:
        result = step.on_request(context)
        assert (await result() if callable(result) else result) is None
    return [value.decode() for value in get_header_values(context.request.outgoing, b"authorization")]


@pytest.mark.parametrize(
    ("headers", "is_kept", "hashes"),
    [
        (ANN_CREDENTIALS, False, 1),
        (make_basic_auth_header("ann", "second"), False, 2),
        (OWN_PASSWORD, True, 2),
        (make_basic_auth_header("bob", "sesame"), True, 0),
        ({"Authorization": "Bearer YW5uOnNlc2FtZQ=="}, True, 0),
        ({**OWN_PASSWORD, "authorization": ANN_CREDENTIALS["Authorization"]}, False, 0),
    ],
)
async def test_only_the_password_of_a_user_is_removed_and_a_repeat_needs_no_hash(headers, is_kept, hashes):
    remover = PasswordRemover([ANN_ENTRY, make_user_entry("ann", "second")])

    with mock.patch.object(
        password_remover, "verify_password", wraps=password_remover.verify_password
    ) as verify:
        for _ in range(2):
            assert await list_forwarded([remover], headers) == ([*headers.values()] if is_kept else [])

    assert verify.call_count == hashes


async def test_a_full_cache_starts_over():
    remover = PasswordRemover([ANN_ENTRY])
    with (
        mock.patch.object(password_remover, "MAX_CACHED_RESULTS", 1),
        mock.patch.object(password_remover, "verify_password", return_value=False) as verify,
    ):
        for headers in (OWN_PASSWORD, ANN_CREDENTIALS, OWN_PASSWORD):
            await list_forwarded([remover], headers)

    assert verify.call_count == 3


async def test_the_checks_of_a_client_are_limited():
    remover = PasswordRemover([ANN_ENTRY])
    await list_forwarded([remover], ANN_CREDENTIALS)
    for number in range(MAX_PENDING_CHECKS):
        remover.on_request(make_context(CLIENT, **make_basic_auth_header("ann", f"guess {number}")))

    assert await admission_status(remover, CLIENT, **ANN_CREDENTIALS) == 429
    assert await admission_status(remover, CLIENT, **make_basic_auth_header("bob", "own")) == 200


async def test_a_request_whose_check_times_out_is_not_forwarded():
    with mock.patch.object(password_remover, "CHECK_TIMEOUT_SECONDS", 0):
        assert await admission_status(PasswordRemover([ANN_ENTRY]), CLIENT, **ANN_CREDENTIALS) == 503


@pytest.mark.parametrize(
    ("options", "hosts", "paths", "is_removed"),
    [
        (PASSWORD, ("shop.test",), ("/admin",), True),
        ({"route": {"/admin/users": PASSWORD}}, ("shop.test",), ("/admin",), True),
        (PASSWORD, ("staging.test",), (), False),
        (PASSWORD, ("*.test",), (), False),
        (PASSWORD, (), (), False),
    ],
)
async def test_a_service_does_not_get_the_password_of_another_on_its_host(options, hosts, paths, is_removed):
    shop = ServiceSettings("shop", Settings.model_validate({}), ("shop.test",))
    other = ServiceSettings("other", Settings.model_validate(options), hosts, paths)
    registry = ServiceRegistry([shop], random.Random(1))

    def get_chain():
        return registry.build_router(None).get("shop").middleware

    assert get_chain() is None

    registry.set_services([shop, other])
    assert (get_chain() is not None) is is_removed
    assert not collect_host_users([shop, other]).get("other")
    if is_removed:
        assert await list_forwarded(get_chain().request_middleware, ANN_CREDENTIALS) == []

    registry.set_services([shop])
    assert get_chain() is None


async def test_a_protected_compose_project_gets_the_password_that_it_may_share():
    project = Settings.model_validate({"protected_upstream_paths": ["/"]})
    shop = ServiceSettings("shop", project, ("shop.test",))
    admin = ServiceSettings("admin", Settings.model_validate(PASSWORD), ("shop.test",), ("/admin",))

    assert ServiceRegistry([shop, admin], random.Random(1)).build_router(None).get("shop").middleware is None
