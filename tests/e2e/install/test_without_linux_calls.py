"""The load balancer serves and deploys without the calls that macOS lacks or rejects.

The test imitates those differences on Linux. It does not show that the load balancer works on macOS.
"""

from loadbalancer.api.log_codes import LogCode
from tests.support.harness import LoadBalancer

IMITATE_MACOS = """
import asyncio, ctypes, os, resource, runpy, select, socket, subprocess, sys, urllib.request, zoneinfo
import loadbalancer.net.sockets  # The kernel still needs the numbers of Linux for TCP options.

sys.platform = "darwin"
for module, names in {
    os: "fdatasync memfd_create pidfd_open pipe2 posix_fadvise posix_fallocate sched_getaffinity waitid",
    resource: "prlimit",
    select: "POLLRDHUP epoll",
    socket: "SO_PASSCRED SO_PEERCRED TCP_CORK TCP_KEEPIDLE TCP_QUICKACK TCP_USER_TIMEOUT",
}.items():
    for name in names.split():
        vars(module).pop(name, None)

# macOS reports an unlimited hard limit on open files, but rejects a soft limit above kern.maxfilesperproc.
get_limit, set_limit = resource.getrlimit, resource.setrlimit
real_hard_limit = get_limit(resource.RLIMIT_NOFILE)[1]
resource.RLIM_INFINITY = 2**63 - 1

def getrlimit(kind):
    soft, hard = get_limit(kind)
    return soft, resource.RLIM_INFINITY if kind == resource.RLIMIT_NOFILE else hard

def setrlimit(kind, limits):
    if limits[0] > 24576:
        raise ValueError("current limit exceeds maximum limit")
    set_limit(kind, (min(limits[0], real_hard_limit), real_hard_limit))

resource.getrlimit, resource.setrlimit = getrlimit, setrlimit
set_limit(resource.RLIMIT_NOFILE, (256, real_hard_limit))
runpy.run_module("loadbalancer", run_name="__main__", alter_sys=True)
"""


def test_serves_and_deploys() -> None:
    lb = LoadBalancer(replicas=1)
    lb.replace_program("-c", IMITATE_MACOS)
    with lb:
        assert lb.call("POST", "/lb/deploy", {"env": {"MARK": "2"}, "bake": 0}).status == 202
        lb.wait_for(LogCode.DEPLOYMENT_DONE)
        for path in ("/home", "/lb/status", "/lb/metrics", "/lb/usage"):
            assert lb.call("GET", path).status == 200, path
