"""Caddy and Traefik do the work of the benchmark's real site. Debian has no Traefik, so it is optional."""

import gzip
import http.client
import json
import os
import shutil
import socket
import ssl
import tempfile
from contextlib import closing
from pathlib import Path

import pytest

from analysis.bench import compared_proxies, summary, workloads
from analysis.bench.caddy_traefik import CADDY_NAME, PROGRAMS
from analysis.bench.compared_proxies import COMPILED_NAME, FAST_LANE_NAME
from analysis.bench.comparison import ProxyMeasurements
from analysis.bench.nginx_replicas import SITE_BYTES
from tests.support.harness import WAIT_TIMEOUT, eventually


def get(peer, path):
    context = ssl._create_unverified_context()
    with closing(http.client.HTTPSConnection("127.0.0.1", peer.port, context=context)) as connection:
        connection.request("GET", path, headers={"Accept-Encoding": "gzip, deflate"})
        response = connection.getresponse()
        return response.status, response.getheader("Content-Encoding"), response.read()


def negotiate_protocol(peer):
    context = ssl._create_unverified_context()
    context.set_alpn_protocols(["h2", "http/1.1"])
    with context.wrap_socket(socket.create_connection(("127.0.0.1", peer.port), WAIT_TIMEOUT)) as tls:
        return tls.selected_alpn_protocol()


@pytest.mark.linux("CPU affinity")
@pytest.mark.skipif(not (shutil.which("nginx") and shutil.which("caddy")), reason="needs nginx and Caddy")
def test_peers_serve_the_real_site(monkeypatch):
    for core in ("PEER_CORE", "LOAD_CORE"):
        monkeypatch.setattr(compared_proxies, core, min(os.sched_getaffinity(0)))

    # nginx runs as another user, who cannot enter pytest's folders.
    with (
        tempfile.TemporaryDirectory() as directory,
        compared_proxies.running_peers(Path(directory), [*PROGRAMS], workloads.REAL_SITE) as peers,
    ):
        assert [peer.name for peer in peers] == [name for name in PROGRAMS if shutil.which(PROGRAMS[name])]

        for peer in peers:
            assert negotiate_protocol(peer) == "h2"

            for folder, kind in (("pages", "page"), ("data", "data")):
                status, coding, body = get(peer, f"/site/{folder}/17")
                assert (status, coding, len(gzip.decompress(body))) == (200, "gzip", SITE_BYTES[kind])

            assert get(peer, "/site/images/17")[:2] == (200, None)
            assert get(peer, "/site/items/17")[:2] == (200, None)
            assert get(peer, "/site/cached/17")[0] == 304

            log = Path(directory, f"{peer.port}-access.log")
            eventually(lambda log=log: "/site/cached/17" in log.read_text(), "the request is logged")
            assert json.loads(log.read_text().splitlines()[0])


def test_missing_peers_are_named(monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path))
    options = workloads.BenchmarkOptions(1, 1, [1], 1, 1, 1, 1, print)

    note, _ = workloads.ROWS["caddy-traefik"](options)

    assert all(name in note for name in PROGRAMS)


def test_table_divides_the_time_of_a_peer_by_that_of_each_build():
    times = {FAST_LANE_NAME: 50.0, COMPILED_NAME: 25.0, CADDY_NAME: 100.0}
    results = {
        name: ProxyMeasurements(name, 1, user=[time], system=[0.0], reference_cpu={CADDY_NAME: [100.0]})
        for name, time in times.items()
    }

    header, *_, caddy, _ = summary.format_peers({"GETs": results})

    assert "| ÷ default install | ÷ pure Python |" in header
    assert caddy.startswith("| GETs | Caddy | 4.00 (4.00 to 4.00) | 2.00 (2.00 to 2.00) | 100 |")
