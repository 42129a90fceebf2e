"""`restart` prints one note for a replica that is down while the command waits for it."""

import threading
from unittest import mock

import pytest

from loadbalancer.cli.client.admin_client import AdminClient
from loadbalancer.cli.errors import CommandError
from loadbalancer.cli.follow.restart_watcher import RestartWatcher

DOWN = {"hostname": "shop-1", "state": "down", "id": None, "reason": "shop-1 exited\nits output"}


def watch(list_processes, *, polls):
    """Watch `shop-1` for `polls` rounds, without the pauses between them."""
    with (
        mock.patch.object(AdminClient, "list_processes", list_processes),
        AdminClient("http://127.0.0.1:1") as client,
    ):
        watcher = RestartWatcher(client)
        watcher.watch("shop", "shop-1")
        watcher._is_done = mock.Mock(threading.Event, **{"wait.side_effect": [False] * (polls + 1) + [True]})
        with watcher:
            pass


def respond_with(replica):
    return mock.Mock(return_value={"processes": [{"replicas": [replica]}]})


def test_outage_is_reported_once(capsys):
    watch(respond_with(DOWN), polls=3)
    assert capsys.readouterr().err == "note: shop-1 is down: exited\n"


@pytest.mark.parametrize(
    "change", [{"hostname": "shop-2"}, {"state": "starting"}, {"id": "ejected"}, {"reason": None}]
)
def test_only_a_lost_instance_of_the_watched_replica_is_reported(capsys, change):
    list_processes = respond_with(DOWN | change)
    watch(list_processes, polls=3)
    assert (capsys.readouterr().err, list_processes.call_count) == ("", 3)


def test_error_of_the_server_ends_the_watch_silently(capsys):
    list_processes = mock.Mock(side_effect=CommandError("unavailable"))
    watch(list_processes, polls=3)
    assert (capsys.readouterr().err, list_processes.call_count) == ("", 1)
