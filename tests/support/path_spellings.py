"""Generates spellings of protected paths, and checks that none of them yields the content."""

import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.support.harness import request
from tests.support.middleware_rig import ANN_CREDENTIALS, ANN_ENTRY, MultiServiceLoadBalancer

SECRET = b"protected content"
SPELLINGS = 250
"""Number of spellings for each site."""

PROTECTED_FILES = {"locked": "secret.txt", "mixed": "admin/secret.txt", "hidden": "admin/secret.txt"}

_SEPARATORS = ["/"] * 10 + ["//", "/./", "%2f", "%2F", "\\", "%5c", "%252f", ";a/", "/%2e/"]
_PARENTS = [".."] * 5 + ["%2e%2e", ".%2E", "%252e%252e", "..;", ".%09.", "..%00"]
_DETOURS = ["public", "public", "x", "a%2Fb", "a;b", "%70ublic", "%C3%A9"]


def write_site(folder: Path) -> Path:
    root = folder / "site"
    for name, content in {"secret.txt": SECRET, "admin/secret.txt": SECRET, "public/a/logo": b"logo"}.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(content)
    return root


def site_services(command: str) -> dict[str, dict[str, Any]]:
    """Return three sites on one file server, each of which protects a file in another way."""
    services: dict[str, dict[str, Any]] = {
        "locked": {"basic_auth": [ANN_ENTRY]},
        "locked-public": {"host": "locked.example", "path": "/public", "public": True},
        "mixed": {},
        "mixed-admin": {"host": "mixed.example", "path": "/admin", "basic_auth": [ANN_ENTRY]},
        "hidden": {"private": ["/admin"]},
    }
    return {name: {"command": command, **options} for name, options in services.items()}


def generate_spellings(path: str, seed: int) -> Iterator[str]:
    rng = random.Random(seed)
    for _ in range(SPELLINGS):
        segments = []
        for name in path.split("/"):
            detour = rng.choices(_DETOURS, k=rng.choice([0, 1, 1, 2]))
            segments += detour + rng.choices(_PARENTS, k=len(detour) + (rng.random() < 0.1))
            segments.append("".join(f"%{ord(char):02x}" if rng.random() < 0.05 else char for char in name))
        spelling = "".join(rng.choice(_SEPARATORS) + segment for segment in segments)
        yield "/" * (spelling[0] != "/") + spelling + rng.choice([""] * 5 + ["?a=/public", "/.", "/x/.."])


def check_no_spelling_leaks(lb: MultiServiceLoadBalancer, seed: int) -> None:
    assert lb.get("locked", "/secret.txt", ANN_CREDENTIALS).body == SECRET
    assert lb.get("mixed", "/admin/secret.txt", ANN_CREDENTIALS).body == SECRET
    for site in PROTECTED_FILES:
        for path in ("/public/a/logo", "/public//a/logo", "/public/a%2Flogo"):
            assert lb.get(site, path).body == b"logo", (site, path)

    (replica,) = lb.call("GET", "/lb/services/mixed/replicas").json["message"]["replicas"]
    replica_port = int(replica["address"].rpartition(":")[2])
    for site, path in PROTECTED_FILES.items():
        spellings = sorted(set(generate_spellings(path, seed)))
        assert [spelling for spelling in spellings if SECRET in lb.get(site, spelling).body] == [], site
        # The check above means something only if the server itself resolves many of the spellings.
        direct = [
            spelling for spelling in spellings if "%00" not in spelling
        ]  # http.server raises an exception for NUL.
        assert sum(request(replica_port, "GET", spelling).body == SECRET for spelling in direct) >= 10
