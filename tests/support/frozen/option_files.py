"""Freezes how a release has read the option files of its manual, in `tests/frozen/options`.

A release's file has only the examples that no earlier release has read in the same way.
"""

import json
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

from tests.support.folders import write_files
from tests.support.frozen.documents import FROZEN, list_releases, parse_release, read_document, write_document
from tests.support.frozen.released_server import find_commit
from tests.support.frozen.scenario import ENV_FILE
from tests.support.frozen.view import TOKEN
from tests.support.releases import extract_release

_FURTHER_FILES = (
    'private = ["/internal", "/lb/metrics"]',
    '[service.a]\npath = ["/a", "/a/*"]',
    'heartbeat_path = "/up"\nmax_replicas = 9\nenv = ["A=1"]',
    'env-file = "shop.env"',
)
"""Some release has accepted each of these."""

_ENV_LINES = {"1.0.0": "EMPTY=${UNSET_IN_TEST}\n", "1.0.1": "PASSWORD=pa$unset_in_test\n"}
"""The two releases disagree about unset variables. These are the readings that each of them keeps."""

_PRINT_OPTIONS = """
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
"""It uses the names that all releases from 1.0.0 to 1.14.0 have."""


def freeze_option_files(release: str, root: Path) -> None:
    extract_release(find_commit(release), root, ("loadbalancer", "server", "docs"))
    pages = (page.read_text("utf-8") for page in sorted(root.glob("docs/**/*.md")))
    examples = [text for page in pages for text in re.findall(r"```toml\n(.*?)```", page, re.DOTALL)]

    # The manual tells its readers to do this.
    examples = [text.replace("REPLACE-WITH-A-LONG-RANDOM-TOKEN", TOKEN) for text in examples]

    texts = {
        f"{number}.toml": text for number, text in enumerate(dict.fromkeys(["", *examples, *_FURTHER_FILES]))
    }
    env_file = f"{ENV_FILE}DOLLAR=pa$$word\n{_ENV_LINES.get(release, '')}"
    write_files(root, {**texts, "shop.env": env_file})

    env = os.environ | {"XDG_STATE_HOME": str(root / "state")}
    argv = [sys.executable, "-W", "ignore", "-c", _PRINT_OPTIONS, *texts]
    accepted = json.loads(subprocess.run(argv, cwd=root, env=env, stdout=subprocess.PIPE, check=True).stdout)
    [defaults] = accepted.pop("0.toml").values()

    values = {"ROOT": str(root)}
    earlier = [
        old for old in list_releases("options", "files.json") if parse_release(old) < parse_release(release)
    ]
    known = [entry for old in earlier for entry in read_option_files(old, values)]

    entries = []
    for file, services in accepted.items():
        files = {"lb.toml": texts[file]} | ({"shop.env": env_file} if "shop.env" in texts[file] else {})
        changed = {
            name: {key: value for key, value in options.items() if value != defaults[key]}
            for name, options in services.items()
        }
        if (entry := {"files": files, "services": changed}) not in known:
            entries.append(entry)

    if entries:
        write_document(FROZEN / "options" / release / "files.json", entries, values)


def read_option_files(release: str, values: dict[str, str]) -> list[dict[str, Any]]:
    """Return the files of each example, and those options of its services that differ from the defaults."""
    return read_document(FROZEN / "options" / release / "files.json", values)
