"""The comparison with HAProxy and nginx in front of sick replicas, in a short form."""

import asyncio
import shutil
from collections import Counter
from contextlib import closing, suppress
from dataclasses import replace

import pytest

from analysis.bench.compared_proxies import HAPROXY_NAME, NGINX_NAME
from analysis.bench.sick_replicas import contenders, measurement, report
from analysis.bench.sick_replicas.contenders import DEFAULTS_NAME, OPTIONS_NAME, PLAIN_NGINX_NAME
from analysis.bench.sick_replicas.measurement import Outcome, measure
from analysis.bench.sick_replicas.scenarios import SCENARIOS, plan_batches
from loadbalancer.api.log_codes import LogCode
from tests.support.harness import WAIT_TIMEOUT, LoadBalancer


@pytest.fixture(autouse=True)
def tolerate_missed_heartbeats(monkeypatch):
    """Keep a stalled replica in rotation. The benchmark uses the default heartbeat timeout of 1 s."""
    monkeypatch.setenv("LB_MAX_FAIL_COUNT", "1000")


@pytest.mark.parametrize("peer", [NGINX_NAME, pytest.param(HAPROXY_NAME, marks=pytest.mark.long)])
def test_tuned_peer_retries_the_500s_that_our_defaults_pass_on(peer):
    if shutil.which(peer.lower()) is None:
        pytest.skip(f"{peer} is not installed")

    scenario = replace(SCENARIOS["one-500"], seconds=2, post_share=0, client_timeout=WAIT_TIMEOUT)
    (outcomes,) = measure([scenario], [1], [DEFAULTS_NAME, OPTIONS_NAME, peer])
    assert outcomes[peer][0].failed == 0
    assert outcomes[DEFAULTS_NAME][0].failed > 0


@pytest.mark.skipif(shutil.which("nginx") is None, reason="nginx is not installed")
def test_token_streams_are_read_to_their_end_and_a_backup_stays_idle():
    short = {"seconds": 1, "client_timeout": WAIT_TIMEOUT}
    scenarios = [
        replace(SCENARIOS["popular-streams"], **short),
        replace(SCENARIOS["backup-500"], fault={"replicas": [2], "status": 500}, **short),
    ]
    streams, broken_backup = measure(scenarios, [1], [DEFAULTS_NAME, PLAIN_NGINX_NAME])

    for name, (outcome,) in streams.items():
        assert outcome.failed == 0
        assert outcome.p50 >= 1000
        assert broken_backup[name][0].failed == 0


def test_scenarios_that_run_side_by_side_keep_their_own_faults():
    scenarios = [
        replace(SCENARIOS[name], seconds=1, client_timeout=WAIT_TIMEOUT) for name in ("slow-one", "one-429")
    ]
    contender = "this, round-robin"
    slow, limited = (outcomes[contender][0] for outcomes in measure(scenarios, [1], [contender]))

    assert slow.failed == 0
    assert slow.p99 >= 300
    assert limited.failed in (6, 7)


async def test_files_follow_only_served_pages_and_only_pages_count():
    seen = Counter()

    async def fail_three_pages(reader, writer):
        with closing(writer), suppress(OSError, EOFError):
            while head := await reader.readuntil(b"\r\n\r\n"):
                kind = head.decode().split()[1].split("/")[1]
                seen[kind] += 1
                status = 500 if kind == "page" and seen[kind] <= 3 else 200
                writer.write(b"HTTP/1.1 %d Status\r\nContent-Length: 0\r\n\r\n" % status)

    scenario = replace(SCENARIOS["stuck"], seconds=1, block_seconds=30, client_timeout=WAIT_TIMEOUT)
    async with await asyncio.start_server(fail_three_pages, "127.0.0.1", 0) as server:
        record = await measurement._send_traffic(scenario, 1, server.sockets[0].getsockname()[1])

    assert seen == {"page": 10, "static": 4 * 7, "block?30": 1}
    assert Counter(record.status) == {200: 7, 500: 3}


def test_only_mostly_idle_scenarios_share_a_batch():
    batches = plan_batches(["stuck", "pauses", "stuck-two", "wedged", "stuck-some"], 2)
    assert batches == [["stuck", "stuck-two"], ["stuck-some"], ["pauses"], ["wedged"]]


def test_report_has_the_medians_and_hides_no_failure(tmp_path):
    outcomes = {
        DEFAULTS_NAME: [Outcome(9, 50, 900), Outcome(1, 52, 700), Outcome(2, 90, 600)],
        OPTIONS_NAME: [Outcome(0, 50, 70)] * 3,
    }
    report.write_report(tmp_path, {"stuck": outcomes, "pauses": outcomes}, "The method.")

    page = (tmp_path / "sick-replicas.md").read_text()
    assert "(`stuck`) | 400 | 2 (1 to 9) | 0 |" in page
    assert "(`pauses`) | 1,200 | 52 / 700, 2 (1 to 9) failed | 50 / 70 |" in page
    assert SCENARIOS["pauses"].title in (tmp_path / "sick-replicas.svg").read_text()


def test_failing_policy_file_is_named(capsys):
    lb = LoadBalancer()
    lb.records.append({"code": LogCode.ROUTING_FILE_FAILED, "reason": "my.py, line 2: ValueError"})
    contenders._warn_about_policy_failures(lb)
    assert "my.py, line 2: ValueError" in capsys.readouterr().err
