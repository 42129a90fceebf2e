"""Chooses the forward proxy for the requests to a webhook or a collector."""

from urllib.request import getproxies, proxy_bypass

from yarl import URL

from loadbalancer.net.hostnames import is_loopback


def find_proxy(address: str) -> str | None:
    """Return the value of `HTTPS_PROXY` if it applies to the URL `address`.

    aiohttp's `trust_env` would also proxy loopback, and add the passwords of `~/.netrc`. An `http://` URL
    gets no proxy, which could read the secrets in its requests.
    """
    url, proxy = URL(address), getproxies().get("https")
    if not proxy or url.scheme != "https":
        return None
    if is_loopback(url.host or "") or proxy_bypass(f"{url.raw_host}:{url.port}"):
        return None
    return proxy if "://" in proxy else f"http://{proxy}"
