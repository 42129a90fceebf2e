"""Congestion control on simulated lossy and congested links."""

import heapq
import random
from types import SimpleNamespace
from typing import Any

import pytest

from loadbalancer.proxy.http3.congestion import MAX_CONGESTION_WINDOW_BYTES, LossTolerantReno

SIZE, ROUND_TRIP, SECONDS = 1200, 0.05, 20


def transfer(rate: float, queue: float, loss: float) -> tuple[float, float, int]:
    """Return the link utilization, the fraction of packets lost, and the final congestion window.

    Args:
        rate: The link capacity in packets per second.
        queue: The queue length in seconds.
        loss: The probability of random packet loss.
    """
    window, rng = LossTolerantReno(max_datagram_size=SIZE), random.Random(1)
    news: list[tuple[float, int, bool, Any]] = []
    now, free_at, sent, lost = 1.0, 0.0, 0, 0
    while now < 1 + SECONDS:
        while window.bytes_in_flight + SIZE <= window.congestion_window:
            packet: Any = SimpleNamespace(sent_bytes=SIZE, sent_time=now)
            window.on_packet_sent(packet=packet)
            arrives = free_at - now <= queue and rng.random() >= loss
            free_at = max(free_at, now) + arrives / rate
            heapq.heappush(news, (free_at + ROUND_TRIP, sent := sent + 1, arrives, packet))
        now, _, arrived, packet = heapq.heappop(news)
        if arrived:
            window.on_packet_acked(now=now, packet=packet)
            window.on_rtt_measurement(now=now, rtt=now - packet.sent_time)
        else:
            window.on_packets_lost(now=now, packets=iter([packet]))
            lost += 1
    return (sent - lost) / SECONDS / rate, lost / sent, window.congestion_window


def test_random_loss_keeps_link_utilized() -> None:
    assert transfer(rate=2000, queue=0.1, loss=0.02)[0] > 0.8  # NewReno uses a tenth.


@pytest.mark.parametrize(("queue", "most_lost"), [(0.005, 0.1), (0.05, 0.02), (0.5, 0.01)])
def test_backs_off_on_congested_link(queue: float, most_lost: float) -> None:
    used, lost, _ = transfer(rate=1000, queue=queue, loss=0)
    assert used > 0.8
    assert lost < most_lost


@pytest.mark.slow
def test_window_is_limited() -> None:
    assert transfer(rate=1e6, queue=1, loss=0)[2] == MAX_CONGESTION_WINDOW_BYTES
