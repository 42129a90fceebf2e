"""Option files, env files, stored state and simulator programs of each release work with the current code.

Each test unpacks the release from the history, so what the release accepted is observed instead of assumed.
"""

import json
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from analysis.chaos.strict_load import StrictLoad
from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.loader.last_good import load_with_fallback
from tests.support.adoption_scenario import (
    check_counter,
    describe_job,
    get_last_backup,
    is_running,
    list_ids,
    run_application,
    start_backup,
)
from tests.support.deployments import assert_succeeds, url_of
from tests.support.harness import HEARTBEAT_TIMEOUT, LoadBalancer, eventually, replica_command
from tests.support.hot_restart import LONG_HEAD_TIMEOUT, hot_restart_and_drain, run_command
from tests.support.releases import (
    BEFORE_GLOBAL_STATE,
    WITH_HOT_RESTART,
    WITH_MIDDLEWARE,
    WITH_SERVICES,
    Installation,
    extract_release,
    sample_releases,
)
from tests.support.shop_project import assert_shop_serves, run_in, write_shop

OPTION_FILES = {
    "private-admin-path": 'private = ["/internal", "/lb/metrics"]',
    "overlapping-paths": '[service.a]\npath = ["/a", "/a/*"]',
    "underscores": 'heartbeat_path = "/up"\nmax_replicas = 9\nenv = ["A=1"]',
}
"""Files that are tried beside the examples of a release's manual. Each was accepted by some release."""

ENV_FILE = """
# a comment
PLAIN=two words # note
export QUOTED="a\\nb # c"
LITERAL='$PLAIN ${PLAIN}'
REFERENCE=${PLAIN}/$PLAIN
DEFAULT=${UNSET_IN_TEST:-fallback}
DOLLAR=pa$$word
"""
ENV_LINES = {BEFORE_GLOBAL_STATE: "EMPTY=${UNSET_IN_TEST}\n", WITH_MIDDLEWARE: "PASSWORD=pa$unset_in_test\n"}
"""The two releases disagree about unset variables. These are the readings that each of them keeps."""

PRINT_OPTIONS = """
import json, sys
from pathlib import Path
from loadbalancer.cli.sources import SettingsError, load_all

accepted = {}
for file in sys.argv[1:]:
    try:
        services = load_all({}, Path(file), {}).services
    except SettingsError:
        continue
    accepted[file] = {one.name: one.settings.model_dump(mode="json") for one in services}
print(json.dumps(accepted))
"""
"""Runs under an earlier release. It uses the oldest names, which later releases keep as aliases."""


@pytest.mark.parametrize("commit", WITH_SERVICES)
def test_option_files_keep_their_meaning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, commit: str
) -> None:
    release = extract_release(commit, tmp_path, ("loadbalancer", "server", "docs"))
    monkeypatch.chdir(release)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    examples = {
        f"{page.stem}-{number}": text
        for page in release.glob("docs/**/*.md")
        for number, text in enumerate(re.findall(r"```toml\n(.*?)```", page.read_text(), re.DOTALL))
    }
    # The examples refer to these.
    Path("shop.env").write_text(ENV_FILE + ENV_LINES.get(commit, ""))
    files = {**examples, **OPTION_FILES, "env-file": 'env-file = "shop.env"'}
    for name, text in files.items():
        Path(f"{name}.toml").write_text(text)

    argv = [sys.executable, "-c", PRINT_OPTIONS, *(f"{name}.toml" for name in files)]
    accepted = json.loads(subprocess.run(argv, stdout=subprocess.PIPE, check=True).stdout)
    required = {*OPTION_FILES, "env-file"} if commit == BEFORE_GLOBAL_STATE else {"underscores", "env-file"}
    assert {f"{name}.toml" for name in required} < accepted.keys()

    for file, old_services in accepted.items():
        services = load_with_fallback({}, Path(file), {}, []).services
        assert [entry.name for entry in services] == list(old_services), file
        for service in services:
            old, new = old_services[service.name], service.settings.model_dump(mode="json")
            assert select_known(new, old) == old, file


def select_known(new: dict[str, Any], old: dict[str, Any]) -> dict[str, Any]:
    """Return the options of `new` that `old` has, also within tables. An unset `update-order` used to be
    shown as `start-first`.
    """
    known = {
        name: select_known(new[name], value) if value and isinstance(value, dict) else new[name]
        for name, value in old.items()
    }
    if old.get("update_order"):
        known["update_order"] = known["update_order"] or "start-first"
    return known


def get_message(lb: LoadBalancer, path: str) -> Any:
    return lb.call("GET", f"/lb/services/shop/{path}").json["message"]


def get_replicas(lb: LoadBalancer) -> dict[str, tuple[int, dict[str, str]]]:
    """Return the version of each replica, and the variables of this test in its environment."""
    names = {"MARK", *re.findall(r"(\w+)=", ENV_FILE + "".join(ENV_LINES.values()))}
    found = {}
    for entry in get_message(lb, "replicas")["replicas"]:
        environ = os.fsdecode(Path(f"/proc/{entry['id']}/environ").read_bytes())
        pairs = (entry.partition("=") for entry in environ.split("\0"))
        found[entry["hostname"]] = (
            entry["version"],
            {name: value for name, _, value in pairs if name in names},
        )
    return found


@pytest.mark.skipif(sys.platform != "linux", reason="the environment of replicas is read from /proc")
@pytest.mark.parametrize("commit", sample_releases(WITH_SERVICES))
def test_an_upgrade_keeps_the_stored_state_and_deploys_nothing(tmp_path: Path, commit: str) -> None:
    (tmp_path / "shop.env").write_text(ENV_FILE + ENV_LINES.get(commit, ""))
    (tmp_path / "lb.toml").write_text(
        f"[service.shop]\ncommand = {json.dumps(replica_command('plain'))}\n"
        "host = 'shop.example'\nreplicas = 1\n"
        f"env-file = '{tmp_path / 'shop.env'}'\nheartbeat-timeout = {HEARTBEAT_TIMEOUT}\n"
    )
    options, env = ("--config", str(tmp_path / "lb.toml")), {"XDG_STATE_HOME": str(tmp_path / "state")}
    old = LoadBalancer(*options, replicas=None, env=env)
    old.wrap("env", "--chdir", str(extract_release(commit, tmp_path / "release")))
    with old:
        old.wait_for(LogCode.REPLICA_UP)
        assert old.call("POST", "/lb/services/shop/deploy", {"env": {"MARK": "2"}, "bake": 0}).status == 202
        old.wait_for(LogCode.DEPLOYMENT_DONE)
        assert old.call("POST", "/lb/services/shop/add", {"n": 1, "hostnames": ["extra"]}).status == 200
        old.wait_for(LogCode.REPLICA_UP, replica="extra")
        replicas, deployment = get_replicas(old), get_message(old, "deploy")
    assert replicas["extra"][1].items() >= {"MARK": "2", "PLAIN": "two words"}.items()

    lb = LoadBalancer(*options, "--port", str(old.port), replicas=None, env=env)
    lb.port = old.port
    with lb:
        lb.wait_for(LogCode.REPLICA_UP, 2)
        assert get_replicas(lb) == replicas
        assert get_message(lb, "deploy").items() >= {"id": deployment["id"], "state": "done"}.items()
        assert [entry["version"] for entry in get_message(lb, "versions")["versions"]] == [2, 1]
        assert lb.call("GET", "/home", None, {"Host": "shop.example"}).status == 200

        assert lb.call("DELETE", "/lb/services/shop/deploy").status == 202
        lb.wait_for(LogCode.DEPLOYMENT_ROLLED_BACK)
        version_1 = {name: value for name, value in replicas["extra"][1].items() if name != "MARK"}
        assert get_replicas(lb) == dict.fromkeys(replicas, (1, version_1))


@pytest.mark.parametrize("commit", sample_releases(WITH_HOT_RESTART))
def test_an_upgrade_keeps_a_project_and_its_history(tmp_path: Path, commit: str) -> None:
    installation = Installation(commit, tmp_path / "release")
    shop = tmp_path / "shop"
    env = {**installation.env, "XDG_STATE_HOME": str(tmp_path / "state")}
    with LoadBalancer("--backend", "process", "--empty", replicas=None, env=env) as lb:
        for number in (1, 2):
            write_shop(shop, number, "start-timeout = 77")
            installation.run("up", "--config", str(shop / "lb.toml"), "--url", url_of(lb))
        assert lb.stop() == 0

        installation.upgrade()
        mark = lb.mark()
        lb.start()
        lb.wait_for(LogCode.REPLICA_UP, after=mark)
        assert_shop_serves(lb, 2)
        assert_succeeds(run_in(shop, lb, "up"))
        assert [entry["version"] for entry in get_message(lb, "versions")["versions"]] == [2, 1]
        assert_succeeds(run_command(lb, "rollback"))
        assert_shop_serves(lb, 1)


@pytest.mark.sampled
@pytest.mark.skipif(sys.platform != "linux", reason="a hot restart needs Linux")
@pytest.mark.parametrize("commit", sample_releases(WITH_HOT_RESTART[::-1]))
def test_a_hot_restart_from_a_release_disturbs_nothing(tmp_path: Path, commit: str) -> None:
    installation = Installation(commit, tmp_path / "release")
    with run_application(tmp_path, *LONG_HEAD_TIMEOUT, **installation.env) as lb:
        ids = list_ids(lb)
        job = start_backup(lb)
        installation.upgrade()
        with StrictLoad(lb.port) as load, StrictLoad(lb.port, "/lb/resume") as admin_load:
            hot_restart_and_drain(lb)
        assert (*load.outcomes, *admin_load.outcomes) == ("200", "200")
        assert list_ids(lb) == ids
        check_counter(lb)

        (tmp_path / "go").touch()
        eventually(lambda: get_last_backup(lb)["exit_status"] == 7, "cron has the result")
        assert describe_job(lb, job)["output"] == ["begun", "ended"]
        lb.assert_not_logged(LogCode.STANDBY_LOST, LogCode.REPLICA_DOWN)
        assert lb.call("GET", "/lb/deploy").json["message"]["state"] == "idle"
        assert lb.stop() == 0
        assert not any(map(is_running, ids.values()))
