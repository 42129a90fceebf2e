"""Reads the certificate status of a running load balancer, and sends it HTTPS requests."""

import http.client
import json
import ssl
from typing import Any

from loadbalancer.config.admin_paths import is_admin_target
from tests.support.harness import WAIT_TIMEOUT, LoadBalancer
from tests.support.raw import connect_tls


def send_unverified(lb: LoadBalancer, path: str, method: str = "GET") -> http.client.HTTPResponse:
    """Send a request without verifying the certificate."""
    unverified = ssl.create_default_context()
    unverified.check_hostname, unverified.verify_mode = False, ssl.CERT_NONE
    connection = http.client.HTTPSConnection("127.0.0.1", lb.port, context=unverified, timeout=WAIT_TIMEOUT)
    credentials = lb.admin_headers if is_admin_target(path.encode()) else {}
    connection.request(method, path, headers={"Connection": "close", **credentials})
    return connection.getresponse()


def list_certificates(lb: LoadBalancer, *, retry: bool = False) -> Any:
    """Return the list of the certificates."""
    with (
        send_unverified(lb, "/lb/certificates/retry", "POST")
        if retry
        else send_unverified(lb, "/lb/certificates") as answer
    ):
        return json.load(answer)["message"]["certificates"]


def https_status(port: int, host: str, trust: ssl.SSLContext) -> int:
    """Send an HTTPS request, and return the response status."""
    with connect_tls(port, host, trust) as tls:
        tls.sendall(f"GET /home HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n".encode())
        response = http.client.HTTPResponse(tls)
        response.begin()
        return response.status
