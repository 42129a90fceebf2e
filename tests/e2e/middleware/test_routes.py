"""Route tables through the commands that change, show and save a service."""

import json
import signal
from pathlib import Path

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from tests.support.assertions import assert_mentions
from tests.support.deployments import assert_succeeds, run_cli
from tests.support.folders import write_files
from tests.support.harness import LoadBalancer, eventually, replica_command
from tests.support.middleware_rig import ANN_CREDENTIALS, ANN_ENTRY, make_basic_auth_header, make_user_entry
from tests.support.route_project import ADMIN, RouteProject, list_statuses

EVE_CREDENTIALS = make_basic_auth_header("eve", "e")


def start_server(*options: str) -> LoadBalancer:
    return LoadBalancer("--backend", "process", "--empty", *options, replicas=None)


@pytest.mark.smoke
def test_a_route_is_part_of_the_version(tmp_path: Path) -> None:
    with start_server("--workers", "2") as lb:
        project = RouteProject(lb, tmp_path)
        project.up('route."/old".redirect = "/first"')

        plan = project.up(f'route."/old".redirect = "/second"\n{ADMIN}')
        assert_mentions(plan, 'route."/admin".basic-auth', 'route."/old".redirect')
        project.assert_protected()
        assert project.get("/.htpasswd").status == 404
        assert_mentions(project.run("services"), "/admin basic-auth 1 user", "/old redirect /second")

        # A failed deployment neither removes a control nor adds one.
        failure = project.up('route."/".redirect = "/a"\nroute."/b".allow = "::2"', command="false", status=1)
        assert_mentions(failure, 'route."/b".allow', 'route."/admin".basic-auth (removed)')
        project.assert_protected()
        assert list_statuses(lb, "/ /b") == {200, 404}

        assert_mentions(project.run("rollback", "1"), 'route."/admin".basic-auth')
        project.assert_protected()
        assert project.get("/old").headers["Location"] == "/first"

        project.run("rollback", "1", "--restore-access")
        assert list_statuses(lb, "/admin/") == {200}


def test_a_backup_restores_the_routes(tmp_path: Path) -> None:
    file = str(tmp_path / "backup.tar")
    with start_server() as old:
        RouteProject(old, tmp_path / "shop").up(ADMIN)
        assert_succeeds(run_cli(old, "backup", file))

    with start_server() as new:
        assert_succeeds(run_cli(new, "restore", file))
        RouteProject(new, tmp_path / "shop").assert_protected()


def test_a_destination_inherits_no_password_of_a_route(tmp_path: Path) -> None:
    staging = '[service.shop]\nhost = "staging.test"\n'
    with start_server() as lb:
        project = RouteProject(lb, tmp_path)
        project.write(ADMIN)
        write_files(tmp_path, {"lb.staging.toml": staging, "testers": make_user_entry("eve", "e")})
        up = ("up", "--config", str(tmp_path / "lb.toml"), "--destination", "staging")

        refused = run_cli(lb, *up)
        assert refused.error_code is ErrorCode.MISSING_OPTION
        assert_mentions(refused.stderr, 'route."/admin"', "basic-auth-file")

        write_files(tmp_path, {"lb.staging.toml": f'{staging}route."/admin".basic-auth-file = "testers"'})
        assert_succeeds(run_cli(lb, *up))
        for target, credentials, status in (
            ("/admin/", ANN_CREDENTIALS, 401),
            ("/admin/", EVE_CREDENTIALS, 200),
            ("/testers", {}, 404),
        ):
            assert lb.call("GET", target, None, {"Host": "staging.test", **credentials}).status == status


@pytest.mark.parametrize("how", ["serve", "apply"])
def test_a_user_deleted_from_the_servers_file_does_not_return(tmp_path: Path, how: str) -> None:
    def get_status(credentials: dict[str, str]) -> int:
        return lb.call("GET", "/home", None, credentials).status

    users, file = tmp_path / "users", tmp_path / "lb.toml"
    users.write_text(f"{ANN_ENTRY}\n{make_user_entry('eve', 'e')}")
    table = f"[service.shop]\ncommand = {json.dumps(replica_command('plain'))}\nreplicas = 1\n"
    table += f"route.'/home'.basic-auth-file = '{users}'\n"
    file.write_text(table)

    with start_server(*(("--config", str(file)) if how == "serve" else ())) as lb:
        if how == "apply":
            assert_succeeds(run_cli(lb, "apply", str(file)))
        lb.wait_for(LogCode.REPLICA_UP)
        (tmp_path / "next.toml").write_text(f"{table}route.'/other'.allow = '::2'")
        applied = run_cli(lb, "apply", str(tmp_path / "next.toml"))
        assert_succeeds(applied)
        assert_mentions(applied.stdout, 'route."/other".allow')
        assert [get_status({}), get_status(EVE_CREDENTIALS)] == [401, 200]

        users.write_text(ANN_ENTRY)
        lb.process.send_signal(signal.SIGHUP)
        eventually(lambda: get_status(EVE_CREDENTIALS) == 401, "eve is rejected")
        assert lb.call("GET", "/other").status == 403

        assert_succeeds(run_cli(lb, "rollback", "1", "--restore-access", "--service", "shop"))
        assert [get_status(ANN_CREDENTIALS), get_status(EVE_CREDENTIALS)] == [200, 401]


def test_no_file_of_an_old_version_loses_the_password_of_its_route(tmp_path: Path) -> None:
    def up(lines: str) -> None:
        table = '[service.shop]\nstatic = "public"\nasset-path = "/admin"\nbake = 0\n'
        write_files(tmp_path, {"lb.toml": table + lines})
        assert_succeeds(run_cli(lb, "up", "--yes", "--config", str(tmp_path / "lb.toml")))

    write_files(tmp_path, {"public/index.html": "", "public/admin/old.js": "secret", ".htpasswd": ANN_ENTRY})
    with start_server() as lb:
        up(ADMIN)
        assert list_statuses(lb, "/admin/old.js") == {401}

        (tmp_path / "public/admin/old.js").rename(tmp_path / "public/admin/new.js")
        up(ADMIN)
        assert list_statuses(lb, "/admin/old.js", ANN_CREDENTIALS) == {200}

        up("")
        assert [list_statuses(lb, f"/admin/{name}.js") for name in ("old", "new")] == [{404}, {200}]


def test_a_route_protects_a_path_of_an_external_server(tmp_path: Path) -> None:
    with LoadBalancer(replicas=1) as external, start_server() as lb:
        table = f'[service.shop]\nupstream = "http://127.0.0.1:{external.port}"\n{ADMIN}'
        write_files(tmp_path, {"lb.toml": table.replace("/admin", "/home"), ".htpasswd": ANN_ENTRY})
        assert_succeeds(run_cli(lb, "up", "--config", str(tmp_path / "lb.toml")))
        assert [lb.call("GET", "/home", None, sent).status for sent in ({}, ANN_CREDENTIALS)] == [401, 200]


def test_a_password_on_the_path_of_another_project_warns_until_it_is_copied(tmp_path: Path) -> None:
    password = 'route."/chat/admin".basic-auth-file = ".htpasswd"'

    def up(name: str, lines: str) -> str:
        table = f'[service.{name}]\nhost = "shop.test"\nstatic = "public"\nbake = 0\n{lines}'
        files = {"lb.toml": table, "public/chat/admin/index.html": name, ".htpasswd": ANN_ENTRY}
        result = run_cli(lb, "up", "--config", str(write_files(tmp_path / name, files) / "lb.toml"))
        assert_succeeds(result)
        return result.stdout + result.stderr

    with start_server() as lb:
        up("chat", 'path = "/chat"')
        assert_mentions(up("shop", password), "warning", 'route."/chat/admin".basic-auth', "copy")
        assert list_statuses(lb, "/chat/admin/") == {200}

        assert "warning" not in up("chat", f'path = "/chat"\n{password}') + up("shop", password)
        assert list_statuses(lb, "/chat/admin/") == {401}

        undone = run_cli(lb, "rollback", "--service", "chat", "--restore-access")
        assert_succeeds(undone)
        assert_mentions(undone.stderr, "warning", 'route."/chat/admin".basic-auth', "copy")
        assert list_statuses(lb, "/chat/admin/") == {200}
