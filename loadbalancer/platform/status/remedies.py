"""Chooses the remedy for a program that has failed, for `status` and for a failed deployment. No I/O."""

import re
from typing import NamedTuple

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.problems import Problem, split_output
from loadbalancer.fleet.rules.exit_reasons import OVERLAY_REMEDY, starts_with_error
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode


class _Hint(NamedTuple):
    """A suggested fix. It applies if a failure has one of the `codes`, or if the output of a replica or
    another program matches the regular expression `pattern`. A match inside a longer word does not count.
    """

    text: str
    codes: tuple[ReasonCode | ErrorCode, ...] = ()
    pattern: str = ""


_HINTS = (
    # Node reports this limit as ENOSPC, so this hint must precede the one for a full disk.
    _Hint(
        "the application watches too many files: turn off its watch or reload mode, or raise the server's "
        "sysctl fs.inotify.max_user_watches",
        pattern=r"limit for number of file watchers|(?:inotify|file) watch limit",
    ),
    _Hint(
        "a disk is full: free some space (`df -h` shows which disk)",
        (ErrorCode.DISK_FULL,),
        r"no space left|ENOSPC|disk is full|dis[ck] quota exceeded|Errno 122|EDQUOT",
    ),
    _Hint(
        "Node's heap is full: raise --max-old-space-size in NODE_OPTIONS; if the replica leaks, set "
        "--max-memory-restart",
        pattern=r"JavaScript heap out of memory",
    ),
    _Hint(
        "the replica needs more memory: raise --memory, or free some memory; if it leaks, set "
        "--max-memory-restart",
        (ReasonCode.OUT_OF_MEMORY,),
        r"out of memory|(OutOf\w*|No|_?Array)?MemoryError|cannot allocate memory",
    ),
    _Hint(
        "a package needs pkg_resources: upgrade that package, or add `setuptools<81` to the dependencies",
        pattern=r"no module named 'pkg_resources",
    ),
    _Hint(
        "env files are not uploaded: name the file in --env-file, and remove Node's own `--env-file` option",
        pattern=r"node: \S*\.env\S*: not found",
    ),
    _Hint(
        "a variable seems to be missing: set it with --env, or in the file that --env-file names",
        pattern=r"environ\[.*\bKeyError"
        r"|environment variables?\b.{0,40}\b(not (set|found|defined)|missing|required)",
    ),
    _Hint(
        "a module is missing: add its package to the project's dependencies, or correct its name in the "
        "code or in --command",
        pattern=r"no module named|cannot find (module|package)|could not import",
    ),
    _Hint(
        "a program is missing: install it in the build or on the server, or correct the command "
        "(one from package.json needs `npx` before its name)",
        (ErrorCode.COMMAND_NOT_FOUND, ErrorCode.COMMAND_NOT_EXECUTABLE),
        r"cannot run|command not found|executable file not found"
        r"|(a|ba|da|k|z)?sh: (\d+: )?(exec: )?\S+: not found",
    ),
    _Hint(
        "check the Docker Engine: `systemctl status docker`",
        (ErrorCode.ENGINE_UNAVAILABLE, ErrorCode.NOT_SWARM_MANAGER, ErrorCode.IMAGE_LOAD_FAILED),
    ),
    _Hint(
        "bring back more than half of the managers, which reach each other on 2377/tcp; replicas keep "
        "serving meanwhile",
        (ErrorCode.SWARM_HAS_NO_LEADER,),
    ),
    _Hint(OVERLAY_REMEDY, (ReasonCode.NODE_UNREACHABLE,)),
    _Hint(
        "check the image name, and build the image or log in to its registry",
        (ErrorCode.IMAGE_NOT_FOUND, ErrorCode.IMAGE_PULL_FAILED),
        r"no such image|invalid reference format|repository name must",
    ),
    _Hint(
        "the replica does not use its assigned port: use $PORT in --command",
        (ReasonCode.PORT_IN_USE, ReasonCode.WRONG_PORT),
    ),
    _Hint(
        "the replica cannot reach a dependency, such as its database: start it, or fix its address",
        pattern=r"connection refused|ECONNREFUSED|(could not|cannot|can't) connect|connect call failed"
        r"|service not known|name resolution|translate host name|ENOTFOUND|EAI_AGAIN|UnknownHostException"
        r"|nodename nor servname|name does not resolve|no address associated with hostname|no such host"
        r"|Errno -3|server misbehaving",
    ),
    _Hint(
        "the replica lacks a permission: check the file's owner and --user",
        pattern=r"permission denied|read-only file system",
    ),
    _Hint(
        "the replica is slow to start or is blocked: wait, or raise --start-timeout",
        (ReasonCode.NOT_LISTENING,),
    ),
    _Hint(
        "check the replica's address and --replica-port; if it is slow to start, raise --start-timeout",
        (ReasonCode.PORT_UNREACHABLE,),
    ),
    _Hint(
        "this machine cannot reach the containers: run the load balancer in a container",
        (ReasonCode.NETWORK_UNREACHABLE,),
    ),
    _Hint(
        "unless someone killed the replica, the machine may be out of memory: check `journalctl -k`; if "
        "the replica leaks, set --max-memory-restart",
        (ReasonCode.KILLED,),
    ),
    _Hint(
        "the replica reports that it is unhealthy: check its dependencies and --heartbeat-path",
        (ReasonCode.HEALTH_CHECK_BAD_STATUS,),
    ),
    _Hint(
        "the replica seems stuck: look for an exhausted connection pool or a deadlock",
        (ReasonCode.STUCK,),
    ),
    _Hint(
        "the replica is hung or slow: check --heartbeat-path and --heartbeat-timeout",
        (ReasonCode.HEALTH_CHECK_TIMEOUT,),
    ),
)
"""Suggested fixes for common failures. The first one that applies is shown. Patterns are matched against the
output of replicas, the operating system and the container engine, and never against the load balancer's own
messages.
"""


def find_remedy(reason: Reason, output: str) -> str:
    """Return the fix for a common failure, or "" if none is known or the reason has remedies of its own."""
    if Problem(reason.summary).remedies:
        return ""

    # If the handler of a heartbeat raises an exception, the status is only a symptom.
    is_symptom = reason.code is ReasonCode.HEALTH_CHECK_BAD_STATUS and starts_with_error(output)
    code = None if is_symptom else reason.code

    # In a JSON log, the letter of an escaped line break or tab would join the next word.
    third_party_text = re.sub(r"\\[nt]", " ", f"{reason.detail} {output}")
    for text, codes, pattern in _HINTS:
        if code in codes or (pattern and re.search(rf"\b(?:{pattern})\b", third_party_text, re.IGNORECASE)):
            return text
    return ""


def explain_failure(text: str) -> Problem:
    """Return the parts of the reason for which a deployment has failed."""
    reason = Reason.from_source(text)
    return Problem(reason.summary, find_remedy(reason, reason.output), output=split_output(reason.output))
