"""The question about a web process, and the warning about a program that `static` publishes."""

import click
import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.plan import PlanNote, make_data_note
from loadbalancer.cli.errors import CommandError
from loadbalancer.cli.output import plan_notes
from loadbalancer.cli.project.file import read_services
from loadbalancer.cli.project.lookup import read_project
from loadbalancer.config.notices import AccessNotice
from tests.support.folders import write_files

WEB = PlanNote(service="shop", code="loses_web_process", message="", cost="web_process")
DATA = make_data_note("shop", "leaves_files", "", is_edited=False)


@pytest.mark.parametrize(
    ("notes", "answers", "code"),
    [
        ([WEB], None, ErrorCode.WEB_PROCESS_AT_RISK),
        ([WEB], [False], ErrorCode.WEB_PROCESS_AT_RISK),
        ([WEB], [True], None),
        ([WEB, DATA], [True, False], ErrorCode.CONFIRMATION_REQUIRED),
        ([DATA], [True], None),
    ],
)
def test_the_web_process_and_data_each_have_their_question(notes, answers, code, monkeypatch):
    monkeypatch.setattr(plan_notes, "has_terminal", lambda: answers is not None)
    monkeypatch.setattr(click, "confirm", lambda *_, **__: answers.pop(0))
    plan_notes.confirm_notes(notes, yes=True)

    if code is None:
        plan_notes.confirm_notes(notes, yes=False)
    else:
        with pytest.raises(CommandError) as raised:
            plan_notes.confirm_notes(notes, yes=False)
        assert raised.value.code is code
    assert not answers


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
