"""Which of the files that an application writes count as data, and the entries that would keep them."""

import os
from pathlib import Path

import pytest

from loadbalancer.artifacts.folders.data_comparison import DataRules
from loadbalancer.config.options.data import check_persistent_paths
from loadbalancer.platform.plan.checks.advice import advise_on_written_data
from tests.support.folders import write_files
from tests.support.version_folders import VersionFolders

CODE = {"static/site.css": "", "static/uploads/sample.png": "", "static/img/logo.png": "", "seed.db": "seed"}


@pytest.mark.parametrize(
    ("file", "entry"),
    [
        ("db.sqlite3", "db.sqlite3"),
        ("seed.db", "seed.db"),
        ("db.json", "db.json"),
        ("instance/app.db", "instance/"),
        ("media/2026/notes.log", "media/"),
        ("static/uploads/7/page.html", "static/uploads/7/"),
        ("static/uploads/7.png", "static/uploads/"),
        ("static/img/7.png", "static/img/7.png"),
        ("dist/uploads/7", "dist/"),
        ("pg/PG_VERSION", "pg/"),
    ],
)
async def test_databases_and_uploads_are_data(tmp_path: Path, file: str, entry: str) -> None:
    folders = VersionFolders(tmp_path)
    running = await folders.serve({file: "written"}, CODE)
    assert (await folders.compare(running, [])).written == (entry,)
    assert (await folders.compare(running, [entry])).written == ()


async def test_generated_files_and_logs_are_not_named(tmp_path: Path) -> None:
    files = """
        app.log app.log.1 nohup.out logs/access server.pid celerybeat-schedule.db tmp/x.png .cache/x.db
        static/bundle.js static/site.css.map static/manifest.json sitemap.xml
        storage/logs/app storage/framework/cache/x __pycache__/app.pyc
    """
    folders = VersionFolders(tmp_path)
    data = await folders.compare(await folders.serve(dict.fromkeys(files.split(), "written"), CODE), [])
    assert data.written == ()


async def test_file_from_the_start_is_data_only_once_its_contents_change(tmp_path: Path) -> None:
    folders = VersionFolders(tmp_path)
    running = await folders.serve({"config.json": "{}", "orders.json": "[]", "rows.db": "1", "opened.db": ""})
    for file in (folders.root / running).glob("*.*"):
        os.utime(file, (2, 2))

    async def become_ready(files: dict[str, str]) -> list[str]:
        folders.manager.record_ready(running)
        write_files(folders.root / running, files)
        await folders.stop(running)
        data = await folders.compare(running, [])
        return sorted(data.written)

    assert await become_ready({"about.html": ""}) == ["about.html", "rows.db"]
    os.utime(folders.root / running / "about.html", (2, 2))
    again = await become_ready({"config.json": "{}", "orders.json": "[1]"})
    assert again == ["about.html", "orders.json", "rows.db"]


async def test_later_start_may_change_only_the_files_that_no_request_has_changed(tmp_path: Path) -> None:
    folders = VersionFolders(tmp_path)
    running = await folders.serve({})

    async def start(port: str, visits: str) -> None:
        unchanged = await folders.manager.list_startup_files(running)
        for name, text in {"nginx.conf": port, "orders.json": port, "visits.json": visits}.items():
            write_files(folders.root / running, {name: text})
            os.utime(folders.root / running / name, (2, 2))
        folders.manager.record_ready(running, unchanged, int(port))
        await folders.stop(running)

    await start("8001", "[]")
    write_files(folders.root / running, {"orders.json": "[1]"})
    await start("8002", "[1]")  # Another replica has served a request meanwhile.
    assert (await folders.compare(running, [])).written == ("orders.json", "visits.json")


async def test_files_of_any_other_kind_are_data(tmp_path: Path) -> None:
    folders = VersionFolders(tmp_path)
    running = await folders.serve({"notes.txt": "", "COUNT": "", "store": "SQLite format 3\0"})
    data = await folders.compare(running, [])
    assert data.written == ("file:COUNT", "notes.txt", "file:store")


async def test_settings_templates_and_assets_from_the_start_are_no_data(tmp_path: Path) -> None:
    files = """
        env.json data/report.csv storage/framework/views/0a1b.php static/admin/css/base.css
        static/shop/logo.png static/uploads/7.png
        static/editor/plugins/uploadimage/icon.png webapps/ROOT/site.css webapps/ROOT/logo.gif
    """
    folders = VersionFolders(tmp_path)
    running = await folders.serve(dict.fromkeys(files.split(), "written"), CODE)
    for file in files.split():
        os.utime(folders.root / running / file, (2, 2))
    folders.manager.record_ready(running)
    await folders.stop(running)

    assert (await folders.compare(running, [])).written == ("static/uploads/",)


async def test_upload_without_a_suffix_is_known_by_its_header(tmp_path: Path) -> None:
    folders = VersionFolders(tmp_path)
    running = await folders.serve({"storage/ab/cd/abcd0123": "%PDF-1.7"})
    assert (await folders.compare(running, [])).written == ("storage/",)


async def test_static_directory_holds_generated_files_but_may_hold_uploads(tmp_path: Path) -> None:
    folders = VersionFolders(tmp_path)
    running = await folders.serve({"public/admin/icon.png": "", "public/uploads/7.png": ""})
    data = await folders.manager.compare_data(running, "", DataRules(static=["public"]))
    assert data.written == ("public/admin/", "public/uploads/")


async def test_write_to_a_journal_counts_for_its_database(tmp_path: Path) -> None:
    folders = VersionFolders(tmp_path)
    running = await folders.serve({"seed.db-wal": "row"}, CODE)
    assert (await folders.compare(running, [])).written == ("seed.db",)
    assert (await folders.compare(running, ["seed.db"])).written == ()


async def test_entries_are_valid_together(tmp_path: Path) -> None:
    folders = VersionFolders(tmp_path)
    running = await folders.serve({"static/uploads/7/a.png": "", "static/uploads/b.png": ""}, CODE)
    assert check_persistent_paths(tuple((await folders.compare(running, [])).written)) == ("static/uploads/",)


@pytest.mark.parametrize("patterns", [["media/", "notes.txt", "a/[1].db"], ["med*", "*.txt", "*.db"], ["*"]])
async def test_disposable_paths_are_not_named(tmp_path: Path, patterns: list[str]) -> None:
    folders = VersionFolders(tmp_path)
    running = await folders.serve({"media/a/b": "", "notes.txt": "", "a/[1].db": ""})
    data = await folders.manager.compare_data(running, "", DataRules(disposable=patterns))
    assert data.written == ()


async def advise(tmp_path: Path, written: list[str], code: dict[str, str]) -> list[str]:
    folders = VersionFolders(tmp_path)
    running = await folders.serve(dict.fromkeys(written, "written"), code)
    return advise_on_written_data("shop", await folders.compare(running, []), [], [])


async def test_uploads_among_the_code_must_move(tmp_path: Path) -> None:
    keeping, discarding = await advise(tmp_path, ["static/a.jpg", "static/b.jpg", "static/c.json"], CODE)

    assert 'persist = ["static/uploads/", "static/c.json"]' in keeping
    assert [command["name"] for command in keeping.commands] == ["pause", "exec", "up", "resume"]
    assert 'disposable = ["static/*.jpg", "static/c.json"]' in discarding


@pytest.mark.parametrize(
    ("own", "is_hidden"), [("default.png", True), (".gitkeep", False), ("seed.db", False)]
)
async def test_advice_says_if_a_directory_has_files_of_the_code(
    tmp_path: Path, own: str, is_hidden: bool
) -> None:
    keeping, _ = await advise(tmp_path, ["media/7.png"], {f"media/{own}": ""})

    assert 'persist = ["media/"]' in keeping
    assert ("own files out of media/" in keeping) is is_hidden


async def test_advised_lines_have_every_path(tmp_path: Path) -> None:
    names = [f"{number}.json" for number in range(12)]
    for line in await advise(tmp_path, names, CODE):
        assert all(f'"{name}"' in line for name in names)
