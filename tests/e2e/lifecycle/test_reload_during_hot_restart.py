"""A SIGHUP during a hot restart reaches the new process, which may already have read its files."""

import json
import signal
from pathlib import Path

from loadbalancer.api.log_codes import LogCode
from tests.support.harness import LoadBalancer, eventually
from tests.support.tls.clients import CertificateFiles, get_over_http1, request_over_http2

HOLD_START = """
import pathlib, sys, time

hold = pathlib.Path(__file__).with_name("hold")
if "serve" in sys.orig_argv and hold.exists():
    hold.write_text("waiting")
    for _ in range(6000):
        if not hold.exists():
            break
        time.sleep(0.05)
"""
"""A `sitecustomize.py` that delays the start of a load balancer while the file `hold` exists."""

HOLD_DEPLOYMENT = """sh -c 'for _ in $(seq 6000); do test -e "$HELD" || break; sleep 0.05; done'"""


def test_new_process_serves_a_certificate_renewed_during_its_start(tmp_path: Path, held: Path) -> None:
    certificate = CertificateFiles(tmp_path)
    (tmp_path / "sitecustomize.py").write_text(HOLD_START)
    hold_start = tmp_path / "hold"
    options = (*certificate.options, "--env", f"HELD={held}")
    with LoadBalancer(*options, replicas=1, env={"PYTHONPATH": str(tmp_path)}) as lb:
        hold_start.touch()
        lb.process.send_signal(signal.SIGUSR2)
        eventually(lambda: hold_start.read_text() == "waiting", "the new process has started")

        # A deployment that begins now delays the takeover after the new process has read the certificate.
        body = json.dumps({"before": HOLD_DEPLOYMENT, "bake": 0}).encode()
        connection = certificate.connect(lb.port, "h2")
        responses = request_over_http2(
            connection, "/lb/deploy", body=body, authority="127.0.0.1", fields=lb.admin_fields
        )
        assert responses["/lb/deploy"][0] == 202
        hold_start.unlink()
        lb.wait_for(LogCode.HOT_RESTART_WAITING)

        certificate.renew()
        lb.process.send_signal(signal.SIGHUP)
        lb.wait_for(LogCode.CERTIFICATE_RELOADED)
        after_old_process = lb.mark()
        held.unlink()
        lb.wait_for(LogCode.HOT_RESTART_DONE)

        lb.wait_for(LogCode.CERTIFICATE_RELOADED, after=after_old_process)
        assert get_over_http1(certificate.connect(lb.port), "/home").startswith("HTTP/1.1 200")
