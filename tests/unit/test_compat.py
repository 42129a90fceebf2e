"""Old names of modules, classes and functions stay importable, with a DeprecationWarning."""

import ast
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from importlib import import_module

import pytest

from loadbalancer.errors import UnknownReplicaError
from loadbalancer.fleet.model.replica_set import ReplicaSet
from loadbalancer.proxy.services.router import Router
from tests.support.releases import (
    PACKAGES,
    ROOT,
    WITH_IMPORT_ALIASES,
    WITH_PROBATION,
    list_releases_since,
    read_release,
)

REMOVED = {
    "loadbalancer.platform.plan.data_notes.format_move_commands",
    *(f"loadbalancer.config.access_controls.{name}" for name in ("hold_dropped_access", "refresh_access")),
    *(f"loadbalancer.config.access_controls.{name}" for name in ("is_stricter", "merge_access")),
    *(f"loadbalancer.config.access_rules.{name}" for name in ("intersect_networks", "intersect_users")),
    "loadbalancer.backends.swarm.client.update_node",
    *(f"loadbalancer.backends.swarm.volume_claims.{name}" for name in ("VolumeClaim", "format_label")),
    *(f"loadbalancer.backends.swarm.volume_claims.{name}" for name in ("list_claims", "select_related")),
    "loadbalancer.backends.swarm.volume_claims.select_writable",
    "loadbalancer.config.services.list_unversioned_keys",
    "loadbalancer.control.change_status.is_awaited",
    "loadbalancer.control.handover.handed_over",
    *(f"loadbalancer.control.interim_access_controls.{name}" for name in ("is_stricter", "merge_access")),
    "loadbalancer.control.projects.has_unversioned_edit",
    "loadbalancer.control.route_cutover.compute_cutover",
    "loadbalancer.fleet.state.config_merge.completes_change",
    "loadbalancer.fleet.state.reconfiguration.assume_controls",
    *(f"loadbalancer.fleet.state.upgrade.{name}" for name in ("assume_controls", "complete_change")),
    *(f"loadbalancer.fleet.state.version_controls.{name}" for name in ("VersionControls", "get_code_field")),
    "loadbalancer.cli.compose.comparison.list_scaled_workers",
    "loadbalancer.cli.compose.definitions.build_gate_model",
    "loadbalancer.cli.compose.image.has_image",
    "loadbalancer.cli.compose.successor.get_final_name",
    *(f"loadbalancer.cli.output.hints.{name}" for name in ("add_destination", "set_destination")),
    "loadbalancer.artifacts.persistent_paths.is_assumed_directory",
    "loadbalancer.artifacts.written_files.list_written_paths",
    "loadbalancer.control.data_checks.compare_folders",
    "loadbalancer.control.data_notes.check_added_paths",
    "loadbalancer.control.data_notes.check_detached_paths",
    "loadbalancer.control.data_notes.check_folder_data",
    "loadbalancer.control.data_notes.check_renamed_paths",
    "loadbalancer.control.projects.describe_plan",
    "loadbalancer.control.projects.find_dropped_paths",
    "loadbalancer.fleet.state.reconfiguration.record_sources",
    *(f"loadbalancer.fleet.changed_options.{name}" for name in ("noted", "settled", "to_deploy")),
    "loadbalancer.backends.docker.own_container.find_published_hosts",
    "loadbalancer.backends.docker.template_config.get_links",
    "loadbalancer.fleet.backends.heartbeat_lines.without_heartbeats",
    "loadbalancer.fleet.backends.reasons.split",
    "loadbalancer.fleet.beforehand.run_once",
    "loadbalancer.fleet.deployment.Rollout",
    "loadbalancer.fleet.health.log_filter.filter_heartbeats",
    "loadbalancer.net.sockets.AcceptedSocket",
    "loadbalancer.net.upstream_tls.connecting_to",
    *(f"loadbalancer.proxy.delivery.{name}" for name in ("abort", "has_received_all")),
    "loadbalancer.proxy.transport.lingering_close.abort_transport",
    "loadbalancer.proxy.transport.lingering_close.is_send_queue_empty",
    "loadbalancer.proxy.transport.plain_transport.TransportOpener",
    "loadbalancer.publication.at_once",
    "analysis.repeats.ranges_overlap",
    "loadbalancer.admin.app.AdminContext",
    "loadbalancer.admin.application.Whole",
    "loadbalancer.admin.common.serializers.serialize_buffering",
    "loadbalancer.admin.common.serializers.serialize_cron_job",
    "loadbalancer.admin.common.serializers.serialize_cron_run",
    "loadbalancer.admin.common.serializers.serialize_fleet",
    "loadbalancer.admin.common.serializers.serialize_job",
    "loadbalancer.admin.common.serializers.serialize_middleware",
    "loadbalancer.admin.common.serializers.serialize_process_type",
    "loadbalancer.admin.common.serializers.serialize_replica",
    "loadbalancer.admin.common.serializers.serialize_scaling",
    "loadbalancer.admin.common.serializers.serialize_usage",
    "loadbalancer.admin.common.serializers.serialize_variable",
    "loadbalancer.admin.common.serializers.serialize_version",
    "loadbalancer.admin.common.service_context.find_current_service",
    "loadbalancer.admin.routes.apply.add_change_route",
    "loadbalancer.admin.routes.backup.BackupCommands",
    "loadbalancer.admin.routes.projects.ProjectCommands",
    "loadbalancer.admin.routes.replicas.add_replica_routes",
    "loadbalancer.admin.routes.rollback.RollbackRoutes",
    "loadbalancer.admin.routes.services.add_owner_hint",
    "loadbalancer.admin.routes.status.StatusInputs",
    "loadbalancer.admin.services.at_home",
    "loadbalancer.admin.status.Known",
    "loadbalancer.cli.client.backup.create_backup",
    "loadbalancer.cli.client.backup.open_backup",
    "loadbalancer.cli.client.backup.send_backup",
    "loadbalancer.cli.compose.comparison.list_unchanged_processes_to_replace",
    "loadbalancer.cli.compose.observed.observe_fleet",
    "loadbalancer.cli.output.change_progress.print_finished",
    "loadbalancer.cli.output.outcome.lacks_workers",
    "loadbalancer.cli.output.outcome.print_deployed",
    "loadbalancer.cli.output.outcome.print_serving",
    "loadbalancer.cli.project.python_rules.add_python_data",
    "loadbalancer.cli.compose.comparison.list_discarded_files",
    "loadbalancer.cli.compose.discarded_files.check_switch",
    "loadbalancer.cli.commands.failed_commands.has_failed_since",
    "loadbalancer.artifacts.backup.data_tool.find_database",
    "loadbalancer.artifacts.backup.databases.explain_live_database",
    "loadbalancer.artifacts.folders.dependencies",
    "loadbalancer.cli.commands.failed_commands.has_failed_elsewhere_since",
    "loadbalancer.cli.commands.failed_commands.list_outages_since",
    "loadbalancer.cli.follow.status_render.summarize_project",
    "loadbalancer.cli.project.guess.find_installer",
    "loadbalancer.cli.project.guess.skip_if_reused",
    "loadbalancer.cli.project.python_rules.list_python_steps",
    "loadbalancer.fleet.model.container_data.format_kept_volume",
    "server.ratings.table.number",
}
"""Internal modules, classes and functions that were removed before 1.6.0. This list must not grow."""


def run_python(program: str) -> str:
    """Run a program in a new interpreter, and return its standard error."""
    command = [sys.executable, "-c", program]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stderr


def find_offered_names(parent: ast.AST) -> Iterator[str]:
    """Yield the classes and functions that a module defines, and the names that it re-exports.

    As for type checkers, `__all__` and `from module import name as name` mark a re-export.
    """
    for node in ast.iter_child_nodes(parent):
        match node:
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                yield node.name
            case ast.Assign(targets=[ast.Name(id="__all__")]):
                yield from ast.literal_eval(node.value)
            case ast.ImportFrom():
                yield from (alias.name for alias in node.names if alias.asname == alias.name)
            case ast.If(test=ast.Name(id="TYPE_CHECKING")):
                pass
            case ast.If() | ast.Try() | ast.ExceptHandler():
                yield from find_offered_names(node)


def find_names_and_constants(module: ast.Module) -> Iterator[str]:
    """Yield the offered names of a module, and also its constants and type aliases."""
    yield from find_offered_names(module)

    for statement in module.body:
        if isinstance(statement, ast.Assign | ast.AnnAssign):
            for node in ast.walk(statement):
                if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store) and node.id[0].isupper():
                    yield node.id


@cache
def parse_names(source: str, find_names: Callable[[ast.Module], Iterable[str]]) -> tuple[str, ...]:
    """Return the names in a module. Many modules are the same in several releases, and parsing is slow."""
    return tuple(find_names(ast.parse(source)))


def find_missing_names(commit: str, find_names: Callable[[ast.Module], Iterable[str]]) -> Iterator[str]:
    """Yield the modules of a release, and the names in them, that cannot be imported today."""
    for path, source in read_release(commit, *(f"{package}/*.py" for package in PACKAGES)).items():
        if path.endswith("/__main__.py"):
            continue

        module_name = path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
        try:
            module = import_module(module_name)
        except ModuleNotFoundError:
            yield module_name
            continue

        for name in parse_names(source, find_names):
            if not name.startswith("_") and not hasattr(module, name):
                yield f"{module_name}.{name}"


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("commit", list_releases_since(WITH_PROBATION))
def test_every_released_name_is_importable(commit: str) -> None:
    assert list(find_missing_names(commit, find_names_and_constants)) == []


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_older_releases_lose_no_further_name() -> None:
    missing = set()
    for commit in WITH_IMPORT_ALIASES[: WITH_IMPORT_ALIASES.index(WITH_PROBATION)]:
        missing.update(find_missing_names(commit, find_offered_names))
    assert missing == REMOVED


@pytest.mark.parametrize(
    ("module", "name", "expected"),
    [
        ("loadbalancer.fleet.board", "Board", ReplicaSet),
        ("loadbalancer.errors", "StrangerError", UnknownReplicaError),
        ("loadbalancer.proxy.service", "RouteTable", Router),
    ],
)
def test_old_name_is_the_same_object(module: str, name: str, expected: type) -> None:
    with pytest.warns(DeprecationWarning, match=module) as caught:
        assert getattr(import_module(module), name) is expected
    assert f"{expected.__module__}.{expected.__name__}" in str(caught[-1].message)


def test_warnings_point_at_the_importing_line() -> None:
    stderr = run_python("pass\nimport server.replication.log\nfrom loadbalancer.errors import StrangerError")
    locations = [line.split(": ")[0] for line in stderr.splitlines() if "DeprecationWarning" in line]
    assert locations == ["<string>:2", "<string>:2", "<string>:3"]


def test_unknown_names_fail_as_usual() -> None:
    with pytest.raises(ModuleNotFoundError):
        import_module("loadbalancer.fleet.no_such_module")
    assert not hasattr(import_module("loadbalancer.errors"), "NoSuchError")


@pytest.mark.slow
def test_current_names_do_not_load_the_table() -> None:
    run_python(
        "import sys\n"
        "opened = []\n"
        "sys.addaudithook(lambda event, args: event == 'open' and opened.append(str(args[0])))\n"
        "import loadbalancer.app, loadbalancer.cli.commands.root, loadbalancer.workers.worker, server.app\n"
        "assert opened and not any(path.endswith('renamed.toml') for path in opened)"
    )


def test_both_copies_of_the_hook_are_identical() -> None:
    original, copy = ((ROOT / package / "compat.py").read_text() for package in ("loadbalancer", "server"))
    assert copy.split('"""', 2)[2] == original.split('"""', 2)[2], "the code after the docstring differs"


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_a_renamed_field_keeps_its_old_name():
    from loadbalancer.platform.state.service_config import ResolvedConfig

    options = object()
    config = ResolvedConfig(fleet=None, settings=options)
    assert config.settings is config.options is options
