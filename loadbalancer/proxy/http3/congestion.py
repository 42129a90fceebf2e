"""Congestion control based on NewReno (RFC 9002) that tolerates random packet loss.

Wireless links lose packets even without congestion. Halving the window on every loss would leave ten packets
per round trip at 2 % loss. As in TCP Veno, a loss therefore counts as congestion only if the RTT indicates
queueing, or if the loss rate is high, as it is behind a shallow buffer or a policer.

A queue and a longer path both raise the RTT. To tell them apart, a sender whose RTT stays high lets its
packets in flight drain, as BBR does in its ProbeRTT state. If the RTT is high even then, the path has
changed, and the sender returns to slow start.
"""

import math
from collections.abc import Iterable

from aioquic.quic.congestion.base import register_congestion_control
from aioquic.quic.congestion.reno import RenoCongestionControl
from aioquic.quic.packet_builder import QuicSentPacket

ALGORITHM_NAME = "tolerant"

INITIAL_WINDOW_PACKETS, MAX_CONGESTION_WINDOW_BYTES = 32, 1 << 20
"""The initial and the maximum congestion window. The initial window is the same as in quic-go. The maximum
allows 20 MB/s at a 50 ms round trip.
"""

CONGESTION_LOSS_RATE, LOSS_SAMPLE_PACKETS = 0.1, 64
"""The packet loss rate above which losses count as congestion, and the approximate number of packets over
which the rate is averaged.
"""

_PROBE_AFTER_SECONDS, _PROBE_AFTER_ROUND_TRIPS = 1.0, 30
"""How long the RTT must stay high before the sender probes it: the longer of these two times. A probe leaves
a full link idle for about one round trip, so it must be rare.
"""

_PROBE_WINDOW_PACKETS = 2
"""The congestion window during a probe. More packets would queue on a slow link, and a client delays its ACK
for a single one.
"""


class LossTolerantReno(RenoCongestionControl):
    """NewReno congestion controller that shrinks its window after a packet loss only if the loss rate is high
    or the round-trip time indicates queueing.
    """

    def __init__(self, *, max_datagram_size: int) -> None:
        super().__init__(max_datagram_size=max_datagram_size)
        self.congestion_window = INITIAL_WINDOW_PACKETS * max_datagram_size
        self._min_rtt, self._loss_rate, self._high_rtt_since, self._is_queueing = (
            math.inf,
            0.0,
            math.inf,
            False,
        )

        self._window_before_probe: int | None = None
        """The congestion window to restore, or None unless the sender is probing the RTT."""
        self._queue_expected_until = -math.inf
        """Until this time, a low RTT does not rule out congestion, because a probe has emptied the queue."""
        self._loaded_at = -math.inf
        """The last time at which an ACK found more in flight than a probe allows."""
        self._window_limited_at = -math.inf
        """The last time at which an ACK found more than half of the window in use."""
        self._is_sample_unloaded = False
        """Whether the last acknowledged packet, which gives the RTT sample, was sent after `_loaded_at`."""

    @property
    def _probe_window(self) -> int:
        return _PROBE_WINDOW_PACKETS * self._max_datagram_size

    def on_rtt_measurement(self, *, now: float, rtt: float) -> None:
        """Record a round-trip time (RTT), and decide whether packets are queueing in the network.

        The RTT must stay well above its minimum for some time, because a brief stall also delays a few
        samples.
        """
        self._min_rtt = min(self._min_rtt, rtt)
        is_high = rtt > 1.5 * self._min_rtt + 0.005
        self._high_rtt_since = min(self._high_rtt_since, now) if is_high else math.inf
        high_seconds = now - self._high_rtt_since

        probe_interval = max(_PROBE_AFTER_SECONDS, _PROBE_AFTER_ROUND_TRIPS * self._min_rtt)
        if high_seconds > probe_interval:
            if self._is_sample_unloaded and self._window_before_probe is not None:
                self._restart(rtt)
                return

            # A probe delays the data that follows, so it is only worthwhile if the window limits the sender.
            if self._window_limited_at == now:
                self._start_probe()
        elif self._window_before_probe is not None:
            # The RTT has fallen, so the queue was the sender's own, and the old window will fill it again.
            self._end_probe()
            self._queue_expected_until = now + probe_interval

        self._is_queueing = high_seconds > max(2 * self._min_rtt, 0.1) or now < self._queue_expected_until

    def _start_probe(self) -> None:
        if self._window_before_probe is None:
            self._window_before_probe = self.congestion_window
            self.congestion_window = self._probe_window

    def _end_probe(self) -> None:
        if self._window_before_probe is not None:
            self.congestion_window, self._window_before_probe = self._window_before_probe, None

    def _restart(self, rtt: float) -> None:
        """Begin slow start on a path whose RTT is `rtt`. A longer path needs no smaller window."""
        self._min_rtt, self._high_rtt_since, self._is_queueing = rtt, math.inf, False
        self._end_probe()
        self.congestion_window = max(self.congestion_window, INITIAL_WINDOW_PACKETS * self._max_datagram_size)
        self.ssthresh = None

    def on_packet_acked(self, *, now: float, packet: QuicSentPacket) -> None:
        self._loss_rate -= self._loss_rate / LOSS_SAMPLE_PACKETS
        if self.bytes_in_flight > self._probe_window:
            self._loaded_at = now
        if 2 * self.bytes_in_flight > self.congestion_window:
            self._window_limited_at = now
        self._is_sample_unloaded = (packet.sent_time or 0.0) > self._loaded_at

        max_window = (
            self.congestion_window
            if self._window_before_probe is not None or (self._is_queueing and self.ssthresh is None)
            else MAX_CONGESTION_WINDOW_BYTES
        )
        super().on_packet_acked(now=now, packet=packet)
        self.congestion_window = min(self.congestion_window, max_window)

    def on_packets_lost(self, *, now: float, packets: Iterable[QuicSentPacket]) -> None:
        packets = list(packets)
        self._loss_rate += (1 - self._loss_rate) * min(1.0, len(packets) / LOSS_SAMPLE_PACKETS)
        if self._loss_rate > CONGESTION_LOSS_RATE or self._is_queueing:
            # Congestion shrinks the real window. The next RTT sample resumes a probe that this interrupts.
            self._end_probe()
            self._queue_expected_until = -math.inf
            super().on_packets_lost(now=now, packets=packets)
        else:
            self.on_packets_expired(packets=packets)

    def on_persistent_congestion(self) -> None:
        self._end_probe()
        super().on_persistent_congestion()


register_congestion_control(ALGORITHM_NAME, LossTolerantReno)
