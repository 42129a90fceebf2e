"""Which requests go through `HTTPS_PROXY`."""

import pytest

from loadbalancer.net.egress import find_proxy


@pytest.mark.parametrize(
    ("url", "proxy"),
    [
        ("https://hooks.example/a", "http://proxy.example:3128"),
        ("https://me:sesame@hooks.example:8443/a", "http://proxy.example:3128"),
        ("https://me:sesame@traces.corp.example:4318", None),
        ("https://localhost:4318", None),
        ("https://[::1]:4318", None),
        ("http://collector:4318", None),
    ],
)
@pytest.mark.parametrize("written", ["http://proxy.example:3128", "proxy.example:3128"])
def test_proxy_applies_to_https_beyond_the_machine(url, proxy, written, monkeypatch):
    monkeypatch.setenv("https_proxy", written)
    monkeypatch.setenv("no_proxy", ".corp.example")

    assert find_proxy(url) == proxy
