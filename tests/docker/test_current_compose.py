"""`up` with what current releases of the engine and Compose have added."""

import pytest

from analysis.harness.docker_cli import docker
from tests.support.docker.user_project import UserProject

COMPOSE_FILE = """\
services:
  web:
    build: .
    command: web
    ports: ["127.0.0.1:${PORT}:8000"]
    env_file: secrets.env
    depends_on: [db]
    networks:
      default: {}
      vpn:
        gw_priority: 100
        interface_name: vpn0
        driver_opts: {com.docker.network.endpoint.sysctls: net.ipv4.conf.IFNAME.arp_ignore=2}
  db: {build: db, command: store, volumes: [data:/data]}
networks: {vpn: {}}
volumes: {data: {}}
"""

NETWORK_EDIT = 'networks: {default: {driver_opts: {com.docker.network.driver.mtu: "1400"}}}'


@pytest.mark.long
def test_up_keeps_the_database_and_the_network_settings(project: UserProject) -> None:
    if int(docker("version", "--format={{.Server.Version}}").partition(".")[0]) < 28:
        pytest.skip("gw_priority needs Docker Engine 28")
    project.write("compose.yaml", COMPOSE_FILE)
    project.compose("up", "--detach")
    database = project.get_start("db")

    project.loadbalancer("up", "web")
    assert project.get_start("db") == database
    (replica,) = project.list_replicas("web")
    assert "vpn0\t00000000" in docker("exec", replica, "cat", "/proc/net/route")
    assert docker("exec", replica, "cat", "/proc/sys/net/ipv4/conf/vpn0/arp_ignore") == "2"

    project.write("compose.override.yaml", NETWORK_EDIT)
    assert f"{project.name}_default" in project.loadbalancer("up", status=2)
    project.add_row()

    project.write("compose.override.yaml", "services: {}")
    project.compose("build", "web")
    project.loadbalancer("up")
    assert (project.get_start("db"), project.list_replicas("web")) == (database, [replica])
    assert docker("images", "--quiet", f"loadbalancer-previous:{project.name}.*") == ""
    project.check_rows()
