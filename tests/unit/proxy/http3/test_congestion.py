"""Congestion control on simulated lossy and congested links."""

import heapq
import random
from statistics import mean
from types import SimpleNamespace
from typing import Any

import pytest

from loadbalancer.proxy.http3 import congestion
from loadbalancer.proxy.http3.congestion import (
    INITIAL_WINDOW_PACKETS,
    MAX_CONGESTION_WINDOW_BYTES,
    LossTolerantReno,
)

SIZE, ROUND_TRIP, SECONDS = 1200, 0.05, 20


def transfer(rate, queue, loss, round_trip=lambda seconds: ROUND_TRIP):
    """Return the link utilization, the fraction of packets lost, the largest window and the mean RTT.

    Args:
        rate: The link capacity in packets per second.
        queue: The queue length in seconds.
        loss: The probability of random packet loss.
        round_trip: The RTT without a queue, at each time since the start.
    """
    window, rng = LossTolerantReno(max_datagram_size=SIZE), random.Random(1)
    news: list[tuple[float, int, bool, Any]] = []
    now, free_at, sent, lost, largest, samples = 1.0, 0.0, 0, 0, 0, []
    while now < 1 + SECONDS:
        while window.bytes_in_flight + SIZE <= window.congestion_window:
            packet: Any = SimpleNamespace(sent_bytes=SIZE, sent_time=now)
            window.on_packet_sent(packet=packet)
            arrives = free_at - now <= queue and rng.random() >= loss
            free_at = max(free_at, now) + arrives / rate
            heapq.heappush(news, (free_at + round_trip(now - 1), sent := sent + 1, arrives, packet))
        now, _, arrived, packet = heapq.heappop(news)
        if arrived:
            samples.append(now - packet.sent_time)
            window.on_packet_acked(now=now, packet=packet)
            window.on_rtt_measurement(now=now, rtt=samples[-1])
        else:
            window.on_packets_lost(now=now, packets=iter([packet]))
            lost += 1
        largest = max(largest, window.congestion_window)
    return SimpleNamespace(
        used=len(samples) / SECONDS / rate, lost=lost / sent, window=largest, rtt=mean(samples)
    )


def send_flight(window, now, rtt, count=None):
    """Send `count` packets at `now`, by default a full window, and acknowledge them together."""
    count = count or window.congestion_window // SIZE
    packets = [SimpleNamespace(sent_bytes=SIZE, sent_time=now) for _ in range(count)]
    for packet in packets:
        window.on_packet_sent(packet=packet)
    for packet in packets:
        window.on_packet_acked(now=now + rtt, packet=packet)
    window.on_rtt_measurement(now=now + rtt, rtt=rtt)


def test_random_loss_keeps_link_utilized() -> None:
    assert transfer(rate=2000, queue=0.1, loss=0.02).used > 0.8  # NewReno uses a tenth.


@pytest.mark.parametrize(("queue", "most_lost"), [(0.005, 0.1), (0.05, 0.02), (0.5, 0.01)])
def test_backs_off_on_congested_link(queue: float, most_lost: float) -> None:
    result = transfer(rate=1000, queue=queue, loss=0)
    assert result.used > 0.8
    assert result.lost < most_lost


@pytest.mark.parametrize("loss", [0, 0.02])
@pytest.mark.parametrize("rises_at", [0.02, 2])
def test_recovers_when_the_round_trip_rises(rises_at, loss):
    steady = transfer(2000, 0.1, loss, lambda seconds: 0.15)
    risen = transfer(2000, 0.1, loss, lambda seconds: 0.01 if seconds < rises_at else 0.15)
    assert risen.used > 0.85 * steady.used


@pytest.mark.parametrize("rate", [100, 1000])
@pytest.mark.parametrize("round_trip", [0.01, 0.15])
def test_own_queue_is_not_taken_for_a_longer_path(rate, round_trip, monkeypatch):
    probing = transfer(rate, 3, 0, lambda seconds: round_trip)
    monkeypatch.setattr(congestion, "_PROBE_AFTER_SECONDS", 2 * SECONDS)
    plain = transfer(rate, 3, 0, lambda seconds: round_trip)

    assert probing.rtt < 1.1 * plain.rtt
    assert probing.used > 0.9 * plain.used


def test_one_loss_after_a_probe_counts_as_congestion():
    window = LossTolerantReno(max_datagram_size=SIZE)
    for now, rtt in [(1, 0.01), (2, 0.2), (2.5, 0.2), (4, 0.2), (4.3, 0.01)]:
        send_flight(window, now, rtt)
    before = window.congestion_window

    for now in (4.4, 4.6):
        packet = SimpleNamespace(sent_bytes=SIZE, sent_time=now)
        window.on_packet_sent(packet=packet)
        window.on_packets_lost(now=now + 0.02, packets=[packet])
        window.on_rtt_measurement(now=now + 0.03, rtt=0.01)
        assert window.congestion_window == before // 2


@pytest.mark.parametrize("packets", [1, 4, INITIAL_WINDOW_PACKETS])
def test_sender_that_does_not_need_its_window_starts_no_probe(packets):
    window = LossTolerantReno(max_datagram_size=SIZE)
    send_flight(window, 1, 0.01, INITIAL_WINDOW_PACKETS)

    for now in range(2, 6):
        send_flight(window, now, 0.035, packets)
        assert window.congestion_window >= 2 * INITIAL_WINDOW_PACKETS * SIZE

    # Delayed ACKs are no evidence of a longer path, so the window still stops growing at this RTT.
    before = window.congestion_window
    send_flight(window, 6, 0.035, packets)
    assert window.congestion_window == before


def test_longer_path_keeps_a_large_window():
    window = LossTolerantReno(max_datagram_size=SIZE)
    for now, rtt in [(1, 0.01), (2, 0.2), (2.5, 0.2)]:
        send_flight(window, now, rtt)
    before = window.congestion_window

    send_flight(window, 4, 0.2)
    send_flight(window, 4.3, 0.2)
    assert window.congestion_window == before > INITIAL_WINDOW_PACKETS * SIZE

    send_flight(window, 4.6, 0.2)
    assert window.congestion_window == 2 * before


def test_longer_path_gets_at_least_the_initial_window():
    window = LossTolerantReno(max_datagram_size=SIZE)
    send_flight(window, 1, 0.01)
    window.congestion_window = 4 * SIZE

    for now in (2, 4, 4.3):
        send_flight(window, now, 0.2)
    assert window.congestion_window == INITIAL_WINDOW_PACKETS * SIZE


@pytest.mark.parametrize("is_persistent", [False, True])
def test_congestion_during_a_probe_shrinks_the_real_window(is_persistent):
    window = LossTolerantReno(max_datagram_size=SIZE)
    send_flight(window, 1, 0.01)
    send_flight(window, 2, 0.2)
    send_flight(window, 2.5, 0.2)
    before = window.congestion_window
    send_flight(window, 4, 0.2)
    assert window.congestion_window == 2 * SIZE

    if is_persistent:
        window.on_persistent_congestion()
    else:
        packet = SimpleNamespace(sent_bytes=SIZE, sent_time=4.2)
        window.on_packet_sent(packet=packet)
        window.on_packets_lost(now=4.4, packets=[packet])
    window.on_rtt_measurement(now=4.5, rtt=0.01)

    assert window.congestion_window == (2 * SIZE if is_persistent else before // 2)


@pytest.mark.slow
def test_window_is_limited() -> None:
    assert transfer(rate=1e6, queue=1, loss=0).window == MAX_CONGESTION_WINDOW_BYTES
