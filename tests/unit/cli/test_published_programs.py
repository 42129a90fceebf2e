"""The warning about a program that `static` publishes."""

import pytest

from loadbalancer.cli.project.file import read_services
from loadbalancer.cli.project.lookup import read_project
from loadbalancer.config.notices import AccessNotice
from tests.support.folders import write_files


@pytest.mark.parametrize(
    ("site", "api", "is_published"),
    [
        ('static = "."', 'folder = "backend"\ncommand = "serve"', True),
        ('static = "."', 'folder = { path = "backend" }', True),
        ('static = "."', 'build = { context = "backend" }', True),
        ('static = "public"', 'folder = "."\ncommand = "serve"', False),
        ('static = "."', 'folder = "backend"\nstatic = "."', False),
        ('static = "."', 'folder = ".hidden"\ncommand = "serve"', False),
        ('static = "."\nfolder = { exclude = "/backend" }', 'folder = "backend"\ncommand = "serve"', False),
        ('static = "."\nfolder = "."\ncommand = "serve"', 'image = "api"', False),
    ],
)
def test_a_static_site_that_contains_another_program(site, api, is_published, tmp_path):
    files = dict.fromkeys(("public/index.html", "backend/app.py", ".hidden/app.py"), "")
    write_files(tmp_path, files | {"lb.toml": f"[service.shop]\n{site}\n[service.api]\n{api}\n"})

    (shop,), _ = read_services(read_project(tmp_path / "lb.toml"), ["shop"])
    assert [isinstance(notice, AccessNotice) and "'backend'" in notice for notice in shop.notices] == [
        True
    ] * is_published
