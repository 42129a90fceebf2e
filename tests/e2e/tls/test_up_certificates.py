"""`up` names an HTTPS address only if it works."""

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.certificates import https_status
from tests.support.harness import CommandResult, LoadBalancer, free_port, loadbalancer
from tests.support.pebble import INSTALLED, SKIP_REASON, Pebble

pytestmark = pytest.mark.skipif(not INSTALLED, reason=SKIP_REASON)

REFUSED_HOST = "refused.example.org"

FORBIDDEN_BY_PEBBLE = "forbidden by policy"


@dataclass
class Server:
    lb: LoadBalancer
    pebble: Pebble
    admin_url: str
    folder: Path

    def up(self, name: str, keys: str) -> CommandResult:
        project = self.folder / name
        (project / "public").mkdir(parents=True, exist_ok=True)
        (project / "public/home").write_text(name)
        table = f'[service.{name}]\nfolder = "."\nstatic = "/=public"\n{keys}\n'
        (project / "lb.toml").write_text(table)
        return loadbalancer("up", "--config", str(project / "lb.toml"), "--url", self.admin_url)

    def get(self, host: str) -> int:
        return https_status(self.lb.port, host, self.pebble.client_ssl_context())


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    """A server whose HTTP port the CA cannot reach, so that each first order fails."""
    folder = tmp_path_factory.mktemp("server")
    admin = f"127.0.0.1:{free_port()}"
    options = ("--backend", "process", "--empty", "--admin-listen", admin, "--http-port", str(free_port()))
    lb = LoadBalancer(*options, replicas=None)
    with Pebble(folder, free_port(), lb.port, refused=[REFUSED_HOST]) as pebble:
        lb.add_options("--acme-folder", str(folder / "certificates"), *pebble.options)
        with lb:
            yield Server(lb, pebble, f"http://{admin}", folder)


def assert_no_address(result: CommandResult, cause: str) -> None:
    assert result.returncode == 1
    assert "https://" not in result.stdout
    assert cause in result.stderr


def test_address_works_when_up_names_it(server: Server) -> None:
    result = server.up("shop", 'host = "shop.example.com"')

    assert (result.returncode, "https://shop.example.com" in result.stdout) == (0, True), result.stderr
    assert server.get("shop.example.com") == 200


def test_live_site_keeps_its_host_until_the_new_one_works(server: Server) -> None:
    assert server.up("news", 'host = "old.example.com"').returncode == 0

    for keys, cause in (
        (f'host = "{REFUSED_HOST}"', FORBIDDEN_BY_PEBBLE),
        (f'host = "old.example.com"\nredirect-host = "www.{REFUSED_HOST}"', FORBIDDEN_BY_PEBBLE),
        ('host = "*.example.com"', "acme-dns-command"),
        ('host = "192.0.2.1"', "acme-host"),
        ("", "`host`"),
    ):
        assert_no_address(server.up("news", keys), cause)
        assert server.get("old.example.com") == 200

    assert server.up("news", 'host = "new.example.com"').returncode == 0
    assert (server.get("new.example.com"), server.get("old.example.com")) == (200, 404)


def test_first_version_stays_without_a_certificate(server: Server) -> None:
    result = server.up("blog", f'host = "blog.{REFUSED_HOST}"')

    assert_no_address(result, FORBIDDEN_BY_PEBBLE)
    assert "blog" in loadbalancer("services", "--url", server.admin_url).stdout

    # Although nothing changes, the next `up` places an order instead of repeating the old error.
    mark = server.lb.mark()
    assert_no_address(server.up("blog", f'host = "blog.{REFUSED_HOST}"'), FORBIDDEN_BY_PEBBLE)
    server.lb.wait_for(LogCode.CERTIFICATE_ORDERED, after=mark)

    # The site has no visitors to lose, so it takes another host that does not work yet.
    assert_no_address(server.up("blog", f'host = "journal.{REFUSED_HOST}"'), "journal")
    assert "journal" in loadbalancer("services", "--url", server.admin_url).stdout

    # Another project is not to blame, even if it also takes requests for that host.
    assert server.up("wiki", 'host = "wiki.example.com"').returncode == 0
    shared = server.up("files", 'path = "/files"')
    assert (shared.returncode, REFUSED_HOST in shared.stdout) == (0, False)
    assert "https://wiki.example.com" in shared.stdout


def test_wildcard_without_a_dns_hook_has_no_address(server: Server) -> None:
    assert server.up("www", 'host = "www.pages.example.com"').returncode == 0

    cause = "no certificate covers *.pages.example.com"
    assert_no_address(server.up("pages", 'host = "*.pages.example.com"'), cause)
    assert cause in loadbalancer("status", "--once", "--url", server.admin_url).stderr


def test_service_without_a_host_has_no_address(server: Server) -> None:
    assert_no_address(server.up("bare", ""), "`host`")
