"""What a plan says about the keys, the web process and the addresses, and when it stays silent."""

import tomllib

import pytest

from loadbalancer.config.procfile import strip_procfile
from loadbalancer.config.request_settings import RequestSettings
from loadbalancer.platform.plan.checks.sites import check_effects
from loadbalancer.platform.plan.effects import ServingService, compare_services
from loadbalancer.platform.plan.key_edits import KeyValues, list_key_edits
from loadbalancer.platform.state.desired import DesiredService
from tests.support import planned_server
from tests.support.planned_server import PlannedServer

CRON = 'cron.nightly = { schedule = "@daily", command = "true" }\n'
WORKER = 'process.mail.command = "send"\n'
STATIC = 'static = { "/static" = "assets" }\n'
IMAGE = 'image = "shop:1"\n'
COMMAND = 'command = "serve --key s3cret"\n'
PROCFILE = 'procfile = "Procfile"\n'
HOST = 'host = "shop.test"\n'
PASSWORD = 'allow = "192.0.2.1"\n'


def up(server, source=None, **tables):
    """Deploy tables whose code, if they have a `source`, is new and has yet to be uploaded."""
    code = {"source": source, "code": {"digest": f"{len(server.fleets)}a"}} if source else {}
    return server.up({name: {"options": tomllib.loads(text), **code} for name, text in tables.items()})


def edit(before, after, source=None):
    backend = "docker" if IMAGE in before or source == "build" else "process"
    return up(up(PlannedServer(backend), source, shop=before).server, source, shop=after)


def label(notes):
    """Return how `up` prints each note, apart from those about versions."""
    notes = [note for note in notes if note["code"] in ("notice", "loses_web_process")]
    assert "s3cret" not in str(notes)
    return [
        "question" if note["code"] == "loses_web_process" else "warning" if note.get("is_warning") else "note"
        for note in notes
    ]


# The web process


@pytest.mark.parametrize(
    ("source", "before", "after", "advice"),
    [
        (None, IMAGE, IMAGE + CRON, "`web = true`"),
        ("build", "", WORKER, "`web = true`"),
        (None, IMAGE + HOST + WORKER, IMAGE + WORKER, "`web = true`"),
        ("folder", PROCFILE, CRON, '`procfile = "Procfile"`'),
        ("folder", PROCFILE, STATIC, '`procfile = "Procfile"`'),
        ("folder", PROCFILE, "web = true\n" + CRON, '`procfile = "Procfile"`'),
        ("folder", COMMAND + "web = true\n" + CRON, "web = true\n" + CRON, "`command` back"),
        (None, 'upstream = "http://s3cret.test"\n', "web = true\n" + CRON, "`upstream` back"),
    ],
)
def test_a_web_process_that_is_lost_unasked_is_a_question(source, before, after, advice):
    notes = edit(before, after, source).notes
    (question,) = (note for note in notes if note["code"] == "loses_web_process")

    assert advice in question["message"]
    assert "s3cret" not in question["message"]
    assert question["is_warning"]
    assert "cost" in question
    assert "switches_replicas" not in [note["code"] for note in notes]


@pytest.mark.parametrize(
    ("source", "before", "after"),
    [
        (None, IMAGE, IMAGE + CRON),
        (None, IMAGE + COMMAND + CRON, IMAGE + CRON),
        ("folder", COMMAND + WORKER, WORKER),
        ("folder", PROCFILE + CRON, CRON),
        (None, 'upstream = "http://shop.test"\n', CRON),
    ],
)
def test_a_web_process_that_the_user_declines_is_a_note(source, before, after):
    assert "question" in label(edit(before, after, source).notes)

    outcome = edit(before, "web = false\n" + after, source)

    assert set(label(outcome.notes)) == {"note"}
    assert sum("404" in note["message"] for note in outcome.notes) == 1
    assert "web process (removed)" in outcome.edits
    assert not any(edit.startswith("path") for edit in outcome.edits)


@pytest.mark.parametrize(
    ("keys", "expected"), [("", ["warning"]), ("target-concurrency = 5\nmin-replicas = 0\n", ["question"])]
)
def test_a_stopped_site_gets_no_question_but_a_sleeping_one_does(keys, expected):
    server = up(PlannedServer("docker"), shop=IMAGE + keys).server.scale_to_zero("shop")

    assert label(up(server, shop=IMAGE + keys).notes) == []
    assert label(up(server, shop=IMAGE + keys + CRON).notes) == expected


@pytest.mark.parametrize("source", ["build", "folder"])
@pytest.mark.parametrize("table", [CRON, WORKER])
def test_a_service_that_never_had_a_web_process_gets_no_note(source, table):
    first = up(PlannedServer("docker" if source == "build" else "process"), source, shop=table)

    assert label(first.notes) == label(up(first.server, source, shop=table + 'env = "A=1"').notes) == []


def test_a_new_folder_that_would_serve_the_sample():
    first = up(PlannedServer("process"), "folder", shop="web = true\n" + CRON)

    assert label(first.notes) == ["warning"]
    assert label(up(first.server, "folder", shop="web = true\n" + CRON).notes) == []
    assert label(up(PlannedServer("process"), shop="web = true\n" + CRON).notes) == []


def test_an_image_that_is_yet_to_be_built_is_not_the_sample():
    assert label(edit("web = true\n" + COMMAND, "web = true\n", "build").notes) == []


@pytest.mark.parametrize("after", [CRON, WORKER, PROCFILE + "web = false"])
def test_a_procfile_with_only_workers_has_no_web_process_to_lose(after, monkeypatch):
    monkeypatch.setattr(planned_server, "PROCFILE", "worker: python3 bot.py\n")
    outcome = edit(PROCFILE, after, "folder")

    assert "web process" not in str((outcome.edits, outcome.notes))
    assert "404" not in str(outcome.notes)
    assert not strip_procfile(outcome.server.get_spec("shop")).has_web


def test_a_procfile_with_only_workers_has_no_requests_to_lose(monkeypatch):
    monkeypatch.setattr(planned_server, "PROCFILE", "worker: python3 bot.py\n")
    server = up(PlannedServer("process"), "folder", bot=PROCFILE).server

    assert label(up(server, "folder", bot=PROCFILE, shop=COMMAND + HOST).notes) == []


@pytest.mark.parametrize(
    ("keys", "subject"),
    [
        (PROCFILE, "any web process in the Procfile"),
        (PROCFILE + COMMAND, "web process"),
        ("web = true\n", "web process"),
    ],
)
def test_a_plan_does_not_promise_the_web_process_of_a_procfile(keys, subject):
    assert f"{subject} (added)" in edit(CRON, keys + CRON, "folder").edits


@pytest.mark.parametrize(
    ("before", "after", "expected", "removed"),
    [
        (PROCFILE, COMMAND, ["warning"], "release, worker"),
        (PROCFILE, COMMAND + 'release-command = "migrate"', ["warning"], "worker"),
        (PROCFILE, COMMAND + 'process.worker.command = "work"', ["warning"], "release"),
        (PROCFILE, COMMAND + PROCFILE, [], ""),
        (PROCFILE, CRON, ["note"], "release, worker"),
        (PROCFILE + COMMAND, COMMAND, ["note"], "release, worker"),
    ],
)
def test_the_commands_of_a_lost_procfile_are_named(before, after, expected, removed, monkeypatch):
    monkeypatch.setattr(planned_server, "PROCFILE", "web: serve\nrelease: migrate\nworker: work\n")
    notes = [note for note in edit(before, after, "folder").notes if "no longer read" in note["message"]]

    assert label(notes) == expected
    for note in notes:
        assert note["message"].partition(";")[0].endswith(f": {removed}")
        assert (PROCFILE.strip() in note["message"]) == (expected == ["warning"])


@pytest.mark.parametrize(
    ("before", "after", "expected", "advice"),
    [
        ({}, {"static": {"/static": "."}}, ["warning"], "set `command`"),
        ({"static": "."}, {}, ["warning"], "`static` back"),
        ({"command": "serve"}, {"replicas": 1}, ["warning"], "`command` back"),
        (
            {"command": "serve"},
            {"command": "serve", "service": {"shop": {"host": "a.test"}}},
            ["warning"],
            "sample",
        ),
        ({}, {"service": {"shop": {"host": "a.test", "command": "serve"}}}, [], ""),
        ({}, {"replicas": 1}, [], ""),
        ({"command": "python -m server likes"}, {}, [], ""),
        ({"static": "."}, {"static": {"/a": "."}}, ["note"], "except those for /a/"),
        ({"static": {"/a/b": "."}}, {"static": {"/a": "."}}, [], ""),
        ({"static": "."}, {"static": {"/a": "docs"}, "command": "serve"}, [], ""),
    ],
)
def test_top_level_keys(before, after, expected, advice):
    notes = PlannedServer("process").apply(before).server.apply(after).notes

    assert ["warning" if note.get("is_warning") else "note" for note in notes] == expected, notes
    assert all(advice in note["message"] for note in notes)


def test_a_deleted_image_is_named_as_the_remedy():
    (note,) = PlannedServer("docker").apply({"image": "shop:1"}).server.apply({"replicas": 3}).notes

    assert "`image` or `build` back" in note["message"]


def test_a_static_site_that_becomes_a_cron_job_gets_one_note():
    assert label(edit(STATIC, CRON, "folder").notes) == ["note"]


def test_requests_may_move_from_one_sample_to_another():
    server = up(PlannedServer("process"), "folder", shop="web = true\n" + CRON).server
    tables = {"shop": "web = true\n" + CRON, "api": "web = true\n" + API + CRON}

    assert "question" not in label(up(server, "folder", **tables).notes)


def test_a_service_without_a_version_has_no_web_process_to_lose():
    site = up(PlannedServer("docker"), shop=IMAGE).server
    (entry,), fleet = site.entries, site.fleets["shop"]
    serving = {"shop": ServingService.from_state(entry, fleet)}

    for desired in (None, DesiredService(), fleet.retire()):
        state = ServingService.from_state(entry, desired)
        assert (state.spec, state.serves_sample) == (None, False)

        assert not [*check_effects(compare_services({"shop": state}, serving))]
        assert not [*check_effects(compare_services(serving, {"shop": state}))]


# Addresses


API = 'path = "/api"\n'


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        ({"shop": ""}, {"shop": HOST}, [("note", "own address and unlisted hosts will get 404")]),
        ({"shop": HOST}, {"shop": 'host = "b.test"'}, [("note", "for shop.test will get 404")]),
        ({"shop": HOST}, {"shop": ""}, []),
        ({"shop": ""}, {"shop": API}, [("note", "all requests, except those for /api,")]),
        ({"shop": HOST}, {"shop": HOST, "api": HOST + API}, [("note", "shop.test/api will go to api")]),
        ({"shop": HOST}, {"shop": HOST, "api": ""}, [("warning", "public at the server's own address")]),
        ({"shop": HOST}, {"shop": HOST, "api": API}, [("warning", "public below /api")]),
        ({"shop": HOST}, {"shop": HOST, "bot": PROCFILE}, [("warning", "any web process in its Procfile")]),
        ({"shop": HOST}, {"shop": HOST, "api": PASSWORD}, [("note", "no `host`")]),
        ({"shop": HOST}, {"shop": HOST, "api": 'private = "/a*"'}, [("warning", "public")]),
        ({"shop": HOST}, {"shop": HOST, "api": "web = false\n" + WORKER}, []),
        ({"shop": HOST, "db": WORKER}, {"shop": HOST, "db": ""}, [("warning", "public")]),
        ({"shop": HOST, "api": ""}, {"shop": HOST, "api": "replicas = 1"}, []),
        ({"shop": HOST, "old": ""}, {"shop": HOST, "new": ""}, [("note", "go to new instead of old")]),
        ({"shop": HOST, "a": ""}, {"shop": HOST, "a": "", "api": API}, [("note", "go to api instead of a")]),
        (
            {"shop": "", "api": API},
            {"shop": HOST, "api": API},
            [("note", "404"), ("warning", '`host = "shop.test"`')],
        ),
        ({"shop": "", "api": API}, {"shop": HOST, "api": HOST + API}, [("note", "404"), ("note", "404")]),
        (
            {"shop": "", "api": HOST + API},
            {"shop": 'host = "b.test"', "api": HOST + 'path = "/v2"'},
            [
                ("note", "shop.test, except"),
                ("note", "shop.test/api will get 404"),
                ("note", "/v2 will go to api"),
            ],
        ),
        (
            {"shop": HOST, "api": HOST + API},
            {"shop": HOST, "api": HOST + 'path = "/v2"'},
            [("note", "/api"), ("note", "/v2")],
        ),
    ],
)
def test_addresses(before, after, expected):
    server = up(PlannedServer("docker"), **{name: IMAGE + text for name, text in before.items()}).server
    notes = up(server, **{name: IMAGE + text for name, text in after.items()}).notes
    notes = [note for note in notes if label([note])]

    assert label(notes) == [kind for kind, _ in expected], notes
    for note, (_, words) in zip(notes, expected, strict=True):
        assert words in note["message"]


# Keys


@pytest.mark.parametrize(
    ("before", "after", "added", "deleted"),
    [
        ("", HOST, "host (added)", "host (removed)"),
        (HOST, 'host = "b.test"', "host (changed)", "host (changed)"),
        ("", CRON, "cron.nightly (added)", "cron.nightly (removed)"),
        ("", WORKER, "process.mail (added)", "process.mail (removed)"),
        ("", 'env = "KEY=s3cret"', "variable KEY (added)", "variable KEY (removed)"),
        ('env = "KEY=1"', 'env = "KEY="', "variable KEY (changed)", "variable KEY (changed)"),
        (
            'update-order = "stop-first"',
            'update-order = "start-first"',
            "update-order (changed)",
            "update-order (changed)",
        ),
        ("", "compress = true", "compress (added)", "compress (removed)"),
        ("", 'heartbeat-path = "/up"', "heartbeat-path (added)", "heartbeat-path (removed)"),
        ("", 'volume = "data:/data"', "volume (added)", "volume (removed)"),
        ("", 'disposable = "/cache"', "disposable (added)", "disposable (removed)"),
        ("hsts = 1", "hsts = 300", "hsts (changed from 1 to 300)", "hsts (changed from 300 to 1)"),
        (
            'disposable = "a"',
            'disposable = ["a", "b"]',
            "disposable (changed from [a] to [a, b])",
            "disposable (changed from [a, b] to [a])",
        ),
        ("", "bake = 0", "bake (added)", "bake (removed)"),
        ("", 'response-header = "A: b"', "response-header (added)", "response-header (removed)"),
        ("", 'route."/a".redirect = "/b"', 'route."/a".redirect (added)', 'route."/a".redirect (removed)'),
        ("", "replicas = 0", "replicas (changed from 3 to 0)", "replicas (changed from 0 to 3)"),
        (
            "",
            "replica-port = 80",
            "replica-port (changed from 5000 to 80)",
            "replica-port (changed from 80 to 5000)",
        ),
    ],
)
def test_a_key_is_added_changed_or_removed(before, after, added, deleted):
    before, after = IMAGE + COMMAND + before, IMAGE + COMMAND + after

    assert edit(before, after).edits == [added]
    assert edit(after, before).edits == [deleted]


@pytest.mark.parametrize("key", ["path", "replicas"])
def test_a_key_whose_values_are_unknown_is_only_called_changed(key):
    site = up(PlannedServer("docker"), shop=IMAGE).server
    values = KeyValues(site.entries[0], site.get_spec("shop"), RequestSettings())

    assert list_key_edits([key], values, values) == [{"key": key, "action": "update"}]


def test_the_first_upload_changes_the_code():
    site = up(PlannedServer("process"), shop=COMMAND).server
    before = KeyValues(site.entries[0], site.get_spec("shop"), RequestSettings())
    after = before._replace(spec=up(site, "folder", shop=COMMAND).server.get_spec("shop"))

    assert list_key_edits(["code"], before, after) == [{"key": "code", "action": "update"}]


@pytest.mark.parametrize("key", ['env = "A=1"', "replicas = 1", "target-concurrency = 5"])
def test_an_ordinary_edit_gets_no_note(key):
    assert label(edit(HOST, HOST + key, "build").notes) == []


# Services that a file creates or exposes by accident


@pytest.mark.parametrize(
    ("tables", "is_warned"),
    [
        ({"blog": COMMAND, "shop": CRON}, True),
        ({"blog": COMMAND, "shop": WORKER}, True),
        ({"blog": COMMAND, "shop": "web = false\n" + CRON}, False),
        ({"shop": CRON}, False),
        ({"blog": WORKER, "shop": CRON}, False),
    ],
)
def test_a_table_under_another_name(tables, is_warned):
    server = PlannedServer("process")
    applied = server.apply({"service": {name: tomllib.loads(text) for name, text in tables.items()}})

    for notes in (up(server, **tables).notes, applied.notes):
        assert ["[service.blog." in note["message"] for note in notes] == [True] * is_warned


def test_a_service_with_only_workers_and_its_own_folder_is_intended():
    assert up(PlannedServer("process"), "folder", shop=COMMAND, db=WORKER).notes == []


@pytest.mark.wording
@pytest.mark.parametrize(
    ("after", "cause"),
    [
        (WORKER, "has a worker"),
        (CRON, "has a cron job"),
        (STATIC, "has static files"),
        ("web = true\n" + CRON, "the sample will get all requests"),
    ],
)
def test_the_question_names_its_cause(after, cause):
    notes = edit(PROCFILE, after, "folder").notes

    assert any(cause in note["message"] for note in notes if note["code"] == "loses_web_process")


@pytest.mark.parametrize(("after", "expected"), [(PROCFILE, []), (WORKER, ["warning"])])
def test_an_image_that_has_never_served_has_no_site_to_lose(after, expected):
    server = up(PlannedServer("docker"), shop=IMAGE).server
    server.fleets["shop"] = server.fleets["shop"].model_copy(update={"served": {}})
    assert label(up(server, shop=IMAGE + after).notes) == expected


def test_a_worker_that_moves_between_its_table_and_the_procfile_is_only_changed():
    table = IMAGE + COMMAND + 'process.worker.command = "work"\n'
    procfile = IMAGE + COMMAND + PROCFILE
    assert "process.worker (changed)" in edit(table, procfile + "process.worker.replicas = 2").edits
    assert "process.worker (changed)" in edit(procfile, table).edits


def test_a_procfile_that_takes_over_from_the_sample_does_not_warn():
    server = PlannedServer("docker").apply({}).server
    assert label(server.apply(tomllib.loads(IMAGE + PROCFILE)).notes) == []


def test_a_procfile_that_replaces_a_command_is_not_the_sample():
    assert label(edit(COMMAND, PROCFILE, "folder").notes) == []


def test_an_edited_path_is_shown_beside_a_removed_web_process():
    assert "path (removed)" in edit(IMAGE + API + CRON, IMAGE + CRON).edits
