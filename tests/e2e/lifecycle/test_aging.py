"""Ordinary events leave nothing behind on a server whose replicas are processes."""

import os
import signal

import pytest

from tests.support.aging import AgingServer
from tests.support.folders import write_files
from tests.support.harness import replica_command


class ProcessServer(AgingServer):
    def prepare_site(self, label, directory="site"):
        write_files(self.folder / directory, {"version": label})
        return {"folder": ".", "command": replica_command("plain")}

    def prepare_preview(self, label):
        return self.prepare_site(label, "preview")

    def kill(self, replica_id):
        os.kill(int(replica_id), signal.SIGKILL)


@pytest.mark.linux("/proc")
@pytest.mark.timeout(600)
@pytest.mark.parametrize("options", [(), ("--workers", "2")], ids=["one-process", "workers"])
def test_nothing_grows_with_the_number_of_events(tmp_path, options):
    server = ProcessServer(tmp_path, "shop", "--backend", "process", *options)
    with server.lb:
        assert server.find_growth() == {}
