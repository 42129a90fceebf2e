"""The variables with which uv installs safely into a version folder, and from the same places as pip.

uv reads none of pip's settings. On a server whose pip has a private index, it would look for the private
packages on PyPI, where anybody may have published one of the same name.
"""

import os
import re
from collections.abc import Mapping
from pathlib import Path

import webencodings

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.errors import BackendError
from loadbalancer.util import private_files
from loadbalancer.util.pip_settings import read_pip_sources

UV_DEFAULTS = {
    # By default, uv makes hard links into its cache wherever it cannot clone. A build that then writes to an
    # installed file would change the cache, and every version that has the same package.
    "UV_LINK_MODE": "copy",
    # pip trusts the system's certificates, which a private index or a proxy often needs.
    "UV_SYSTEM_CERTS": "true",
}
"""The variables that a process in a folder gets, unless the server or the service sets them."""

_INDEX_OPTION = re.compile(r"(?m)^\s*(-i|--index-url|--no-index)\b")
_INCLUDE_OPTION = re.compile(r"(?m)^\s*(?:-[rc]|--requirement|--constraint)[ =]*([^\s\0]+)")


def share_pip_sources(folder: Path, environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that make `uv pip` use pip's indexes and constraints in a folder's build.

    The indexes are options in the constraints file `NAME.constraints` beside the folder. uv's own variables
    for them cannot express `--no-index`, and would override the index that a requirements file names.

    Raises:
        BackendError: pip's configuration is malformed.
        OSError: The file cannot be written.
    """
    # A lock file names the index of each package.
    if (folder / "uv.lock").exists():
        return {}

    try:
        sources = read_pip_sources(environ, folder)
    except ValueError as error:
        raise BackendError(f"on the server, {error}", code=ErrorCode.PRE_DEPLOY_FAILED) from None

    options = [f"--extra-index-url {url}" for url in sources.extra_index_urls]
    options += [f"--find-links {url}" for url in sources.find_links]
    if sources.no_index:
        options.append("--no-index")
    elif sources.index_url and not _sets_main_index(folder / "requirements.txt"):
        options.append(f"--index-url {sources.index_url}")

    constraints = list(sources.constraints)
    if options:
        # A URL may have a password.
        file = folder.with_name(f"{folder.name}.constraints")
        private_files.write_atomically(file, "\n".join(options).encode())
        constraints.append(file.as_uri())
    if not constraints:
        return {}

    # The variable is a list that spaces separate, and a URL has none.
    variables = {"UV_CONSTRAINT": " ".join([*environ.get("UV_CONSTRAINT", "").split(), *constraints])}

    # Like pip, uv must try the next index if one has a package only in other versions.
    if sources.extra_index_urls:
        variables["UV_INDEX_STRATEGY"] = environ.get("UV_INDEX_STRATEGY", "unsafe-first-match")
    return variables


def _sets_main_index(requirements: Path) -> bool:
    """Return whether a requirements file, or one that it includes, replaces the main index.

    pip lets such a file override its configuration, but uv refuses to be given two main indexes.
    """
    files = [os.path.realpath(requirements)]
    for file in files:
        if not os.path.isfile(file):
            continue

        # PowerShell writes such files in UTF-16, which pip and uv accept.
        text, _ = webencodings.decode(Path(file).read_bytes(), "utf-8")
        if _INDEX_OPTION.search(text):
            return True

        for name in _INCLUDE_OPTION.findall(text):
            included = os.path.realpath(Path(file).parent / name)
            if included not in files:
                files.append(included)
    return False
