"""What two of nginx, HAProxy and Caddy deliver, the load balancer delivers too.

The other differential tests check that it passes nothing ambiguous, so a refusal satisfies them. This one
checks the opposite. `support/peers/exceptions.toml` lists the exceptions, and `-s` prints who loses what.
"""

import re
import shutil
import subprocess
from collections import Counter, defaultdict
from urllib.parse import unquote_to_bytes

import pytest

from tests.support.peers.cases import CASES, EXCEPTIONS
from tests.support.peers.proxies import PEERS, run_proxies
from tests.support.peers.wire import VERSIONS, run_origin

pytestmark = pytest.mark.skipif(
    not all(map(shutil.which, PEERS)), reason="nginx, HAProxy or Caddy is not installed"
)


def list_parts(kind, message):
    """Return the parts of a message, without the differences that leave its meaning alone."""
    if message is None:
        return set()

    parts = {(kind, "start", unquote_to_bytes(message.start)), (kind, "body", message.body)}
    for section, fields in (("header", message.headers), ("trailer", message.trailers)):
        values = defaultdict(list)
        for name, value in fields:
            values[name.lower()].append(re.sub(rb"[\0-\x20\x7f]+", b" ", value).strip())
        for name, repeated in values.items():
            parts.add(
                (kind, f"{section} {name.decode()}", (b"; " if name == b"cookie" else b", ").join(repeated))
            )
    return parts


def find_lost_parts(origin, port, version, request, response):
    sent = list_parts("request", request) | list_parts("response", response)
    forwarded, received = origin.exchange(port, version, request, response)
    lost = sent - list_parts("request", forwarded) - list_parts("response", received)
    return {f"{kind} {part}" for kind, part, _ in lost}


@pytest.fixture(scope="module")
def losses(tmp_path_factory):
    """For each case and pair of HTTP versions, the parts that each proxy has not delivered."""
    results = {}
    with run_origin() as origin:
        for back in VERSIONS:
            with run_proxies(tmp_path_factory.mktemp("peers"), origin.port, back) as proxies:
                for front in VERSIONS:
                    for case, (request, response) in CASES.items():
                        if request.exists_in(front) and response.exists_in(back):
                            results[case, f"{front} to {back}"] = {
                                name: find_lost_parts(origin, ports[front], front, request, response)
                                for name, ports in proxies.items()
                            }

    for key, lost in results.items():
        if lost["ours"]:
            print(*key, {name: sorted(parts)[:3] for name, parts in lost.items()}, sep=" | ")
    return results


def is_stricter(lost):
    """Return whether the load balancer loses a part that two peers deliver."""
    peer_losses = Counter(part for name in PEERS for part in lost[name])
    return any(peer_losses[part] <= 1 for part in lost["ours"])


def list_exceptions(losses):
    """Return the listed cases, each with a pair of HTTP versions."""
    exceptions = set()
    for rule in EXCEPTIONS["rule"]:
        for case, pairs in rule["cases"].items():
            all_pairs = [pair for name, pair in losses if name == case]
            assert all_pairs, case
            exceptions |= {(case, pair) for pair in (all_pairs if pairs == "all" else pairs)}
    return exceptions


def has_listed_versions():
    outputs = {
        name: subprocess.check_output(
            [name, "version" if name == "caddy" else "-v"], stderr=subprocess.STDOUT
        )
        for name in PEERS
    }
    return all(
        re.search(rb"\d+\.\d+", outputs[name])[0].decode() == EXCEPTIONS["peers"][name] for name in PEERS
    )


def test_every_proxy_delivers_an_ordinary_exchange(losses):
    """A peer that is set up wrongly would excuse every refusal."""
    ordinary = [lost for (case, _), lost in losses.items() if case == "request with nothing unusual"]
    assert ordinary == [{name: set() for name in (*PEERS, "ours")}] * 4


def test_is_stricter_than_two_peers_only_in_the_listed_cases(losses):
    unlisted = {key for key, lost in losses.items() if is_stricter(lost)} - list_exceptions(losses)
    assert {key: losses[key]["ours"] for key in unlisted} == {}


def test_every_listed_case_is_still_an_exception(losses):
    # Another version of a peer may itself refuse a listed case.
    is_exception = is_stricter if has_listed_versions() else lambda lost: lost["ours"]
    assert {key for key in list_exceptions(losses) if not is_exception(losses[key])} == set()
