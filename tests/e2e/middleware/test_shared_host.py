"""A public site beside a protected service on its host."""

import pytest

from tests.support.middleware_rig import (
    ANN_CREDENTIALS,
    ANN_ENTRY,
    MultiServiceLoadBalancer,
    get_received_header,
    make_basic_auth_header,
)


@pytest.mark.parametrize("workers", ["1", "2"])
def test_the_site_gets_its_own_credentials_but_not_the_password(tmp_path, workers):
    services = {"shop": {}, "admin": {"host": "shop.example", "path": "/admin", "basic_auth": ANN_ENTRY}}
    own = make_basic_auth_header("ann", "of the application")

    with MultiServiceLoadBalancer(tmp_path, services, "--workers", workers) as lb:
        assert lb.get("shop", "/admin", ANN_CREDENTIALS).status == 200
        assert get_received_header(lb.get("shop", "/", ANN_CREDENTIALS), "Authorization") == []
        assert get_received_header(lb.get("shop", "/", own), "Authorization") == [*own.values()]
