"""Maps Docker Engine errors to the command-line option that caused them.

The engine words its errors in terms of its own API. The patterns in this module match the messages of Docker
Engine 20.10 to 28.
"""

import re

from loadbalancer.config.service_spec import ServiceSpec

_OPTION_PATTERNS: tuple[tuple[str, str], ...] = (
    ("--cpus", r"range of cpus|nanocpus|cpu cfs"),
    ("--memory", r"memory limit|minimum memory|memory\.max|memory\.limit|memoryswap"),
    ("--pids-limit", r"pids? limit|pids\.max"),
    ("--ulimit", r"[ru]limit"),
    ("--user", r"unable to find (user|group)|no matching entries in (passwd|group)|invalid user"),
    ("--tmpfs", r"tmpfs"),
    (
        "--volume",
        r"volume|mount point|mount path|mount config|bind (mount|source)|invalid mode|mounting|mkdir",
    ),
    ("--network", r"network .*(not found|not exist|no such)|could not (find|attach)"),
    ("--log-opt", r"log[- ]opt|logg(er|ing) driver|max-size|max-file|invalid size"),
    ("--label", r"label"),
    (
        "--command",
        r"executable file not found|exec format error|permission denied|no such file or directory"
        r"|no command specified|is a directory",
    ),
    ("--image", r"invalid reference format|repository name must|no such image"),
)

_RUNTIME_WRAPPER_PATTERN = re.compile(
    r"(?:failed to create (?:shim|task)[^:]*: )?OCI runtime create failed: .*?caused: |: unknown$"
)


MAX_MESSAGE_CHARS = 2000
"""Length to which Docker Engine errors are truncated. An error may quote a long command, and the regular
expressions in this module take quadratic time.
"""


def explain_api_error(message: str, spec: ServiceSpec, *, command_option: str = "--command") -> str:
    """Return a shortened Docker Engine error, prefixed with the responsible command-line option if one is
    recognized.

    Args:
        spec: The spec from which the container was being created.
        command_option: The option that set the container's command.
    """
    if len(message) > MAX_MESSAGE_CHARS:  # The quoted text is in the middle.
        message = f"{message[: MAX_MESSAGE_CHARS // 2]} … {message[-MAX_MESSAGE_CHARS // 2 :]}"
    short = _RUNTIME_WRAPPER_PATTERN.sub("", message).strip()
    for option, pattern in _OPTION_PATTERNS:
        if re.search(pattern, short, re.IGNORECASE) and _is_option_set(option, spec):
            shown = command_option if option == "--command" else option
            return f"{shown}: {short}"
    return short


def _is_option_set(option: str, spec: ServiceSpec) -> bool:
    match option:
        case "--volume":
            return bool(spec.volumes)
        case "--log-opt":
            return bool(spec.log_options)
        case "--label":
            return bool(spec.labels)
        case "--network":
            return bool(spec.networks)
        case _:
            return bool(getattr(spec, option.removeprefix("--").replace("-", "_")))
