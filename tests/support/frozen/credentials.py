"""Freezes a release's certificates and a dashboard session, in `tests/frozen/credentials`.

The keys belong to test CAs, and protect nothing. Certificates and sessions expire, so the data has the time
at which it was frozen, and the tests set their clock to that.
"""

import time
from pathlib import Path

from analysis.harness.load_balancer import eventually
from tests.support.folders import write_files
from tests.support.frozen.documents import FROZEN, parse_release, write_document
from tests.support.frozen.process import freeze_files
from tests.support.frozen.released_server import ReleasedServer
from tests.support.frozen.view import TOKEN
from tests.support.harness import free_port
from tests.support.pebble import Pebble

ISSUED_HOST, REFUSED_HOST = "shop.example.com", "refused.example.com"


def freeze_credentials(release: str, root: Path) -> None:
    lb = ReleasedServer(release, root)
    stored = root / "state/loadbalancer"

    def configure(keys: str) -> None:
        write_files(root / "server", {"lb.toml": f'backend = "process"\nreplicas = 1\n{keys}\n'})

    def has_stored_orders() -> bool:
        attempts = "".join(file.read_text() for file in stored.rglob(f"{REFUSED_HOST}.json"))
        return '"failures":2' in attempts.replace(" ", "") and any(stored.rglob(f"{ISSUED_HOST}.pem"))

    http_port = free_port()
    with Pebble(root, http_port, lb.port, refused=[REFUSED_HOST]) as pebble:
        configure(
            f'acme-host = ["{ISSUED_HOST}", "{REFUSED_HOST}"]\nacme-email = "me@example.org"\n'
            f'acme-directory = "{pebble.directory}"\nacme-root = "{pebble.root}"\nhttp-port = {http_port}'
        )
        with lb:
            eventually(has_stored_orders, "one order has succeeded, and two have failed")
    frozen: dict[str, object] = {"acme_directory": pebble.directory}

    # Release 1.0.0 had no local CA, and stored no sessions.
    folders = ["state/loadbalancer/certificates"]
    if parse_release(release) >= (1, 0, 1):
        configure("tls-local = true")
        with lb:
            eventually(lambda: any(stored.rglob("localhost.pem")), "the local CA has issued a certificate")

        configure("")
        with lb:
            response = lb.call("POST", "/lb/session", {"token": TOKEN})
            frozen["cookie"] = response.headers["Set-Cookie"].partition(";")[0]
        folders.append("state/loadbalancer/sessions")

    frozen |= {"time": int(time.time()), "files": freeze_files(root, *folders)}
    write_document(FROZEN / "credentials" / release / "state.json", frozen, {"ROOT": str(root)})
