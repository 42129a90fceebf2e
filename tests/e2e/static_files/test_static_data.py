"""`static` cannot serve a persistent directory, and `up` refuses that before anything changes."""

import json
from pathlib import Path

from tests.support.folders import write_files
from tests.support.harness import LoadBalancer
from tests.support.route_project import RouteProject

KEYS = 'persist = "media/"\nstatic = { "/media" = "media" }\n'
RECIPE = "docs/guides/data.md#serve-uploads"


def test_up_refuses_static_on_a_persistent_directory_before_a_migration(tmp_path: Path) -> None:
    migrated = tmp_path / "migrated"
    release = f"release-command = {json.dumps(f'touch {json.dumps(str(migrated))}')}\n"

    with LoadBalancer("--backend", "process", "--empty", replicas=None) as lb:
        project = RouteProject(lb, write_files(tmp_path / "shop", {"media/old.txt": "old"}))

        assert RECIPE in project.up(KEYS + release, status=1)
        assert not migrated.exists()
        assert project.get("/media/old.txt").status == 404

        assert RECIPE not in project.up(f'persist = "media/"\nstatic = "admin"\n{release}')
        assert migrated.exists()
