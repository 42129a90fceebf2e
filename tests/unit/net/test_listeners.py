"""Opening the client port, on real sockets."""

import socket
import threading

import pytest

from loadbalancer.cli.early_bind import PreboundPort, guess_bind_target
from loadbalancer.config.settings import Settings
from loadbalancer.net import listeners
from loadbalancer.net.listeners import ListenError, open_port
from tests.support.harness import WAIT_TIMEOUT, eventually, free_port


def connect(port: int) -> socket.socket:
    return socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT)


@pytest.mark.parametrize("workers", [1, pytest.param(3, marks=pytest.mark.linux("--workers"))])
def test_port_queues_or_refuses_connections(workers: int) -> None:
    number = free_port()
    with open_port("127.0.0.1", number, workers) as port:
        assert len(port.listeners) == workers
        with connect(number) as waiting:
            port.refuse()
            with pytest.raises(ConnectionResetError):
                waiting.recv(1)
        with pytest.raises(ConnectionRefusedError):
            connect(number)
        port.listen()
        connect(number).close()
    with pytest.raises(ConnectionRefusedError):
        connect(number)


@pytest.mark.parametrize("workers", [1, pytest.param(3, marks=pytest.mark.linux("--workers"))])
def test_reports_port_in_use(workers: int) -> None:
    number = free_port()
    with (
        open_port("127.0.0.1", number, workers),
        pytest.raises(ListenError, match=f"127.0.0.1:{number}.*Address already in use"),
        open_port("127.0.0.1", number, workers),
    ):
        pass


def test_reports_unresolvable_host() -> None:
    with (
        pytest.raises(ListenError, match=r"no\.such\.host\.invalid:80"),
        open_port("no.such.host.invalid", 80, 1),
    ):
        pass


@pytest.mark.parametrize(
    ("words", "environ", "place"),
    [
        ("serve", {}, ("127.0.0.1", 5000, 1)),
        ("serve --port 81 --workers=3", {"LB_PORT": "82", "LB_HOST": "::1"}, ("::1", 81, 3)),
        ("serve", {"LB_HOST": "", "LB_WORKERS": "2"}, ("127.0.0.1", 5000, 2)),
        ("serve --config x.toml", {}, None),
        ("serve", {"LB_CONFIG": "x.toml"}, None),
        ("serve --host no.such.host", {}, None),
        ("serve --port many", {}, None),
        ("serve --port 65536", {}, None),
        ("serve --port", {}, ("127.0.0.1", 5000, 1)),
        ("serve --help", {}, None),
    ],
)
def test_early_port_parses_arguments(
    words: str, environ: dict[str, str], place: tuple[str, int, int] | None
) -> None:
    assert guess_bind_target(words.split(), environ) == place


def test_early_port_matches_option_defaults() -> None:
    settings = Settings.model_validate({})
    assert guess_bind_target(["serve"], {}) == (settings.host, settings.port, settings.workers)


@pytest.mark.linux("--workers")
def test_early_port_keeps_connections_if_options_match() -> None:
    place, other = ("127.0.0.1", free_port(), 1), ("127.0.0.1", free_port(), 2)
    early = PreboundPort(place)
    with connect(place[1]) as waiting, early.open(place) as port:
        accepted = port.listeners[0].accept()[0]
        accepted.sendall(b"hello")
        accepted.close()
        assert waiting.recv(9) == b"hello"
    with PreboundPort(place).open(other), connect(other[1]), pytest.raises(ConnectionRefusedError):
        connect(place[1])


def test_early_port_error_is_deferred() -> None:
    place = ("127.0.0.1", free_port(), 1)
    with open_port(*place):
        early = PreboundPort(place)
        with pytest.raises(ListenError), early.open(place):
            pass


@pytest.mark.parametrize("waits", [True, False])
@pytest.mark.linux("--workers")
def test_old_workers_keep_clients_only_if_awaiting_successor(
    waits: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Proxy processes that were still starting when their control plane exited accept nothing, and exit."""
    number = free_port()
    waiting = threading.Thread(target=wait_for_successor, args=(number,))
    with socket.socket() as former:
        former.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        former.bind(("127.0.0.1", number))
        former.listen(64)
        if waits:
            monkeypatch.setattr(listeners, "HANDOFF_PROBE_SECONDS", WAIT_TIMEOUT)
            waiting.start()
        with open_port("127.0.0.1", number, 2) as port:
            assert port.is_served == waits
            port.listen()
            if waits:
                former.settimeout(WAIT_TIMEOUT)
                clients = [connect(number) for _ in range(20)]
                for one in [former.accept()[0] for _ in clients] + clients:
                    one.close()
            former.close()
            if waits:
                waiting.join()
                with pytest.raises(ConnectionRefusedError):
                    connect(number)
            else:
                connect(number).close()


def wait_for_successor(port: int) -> None:
    """Connect to the port's lock socket, as the proxy processes that serve the port do."""

    def connects() -> bool:
        with socket.socket(socket.AF_UNIX) as worker:
            return worker.connect_ex(f"\0loadbalancer {('127.0.0.1', port)}") == 0

    eventually(connects, "somebody has claimed the port")
