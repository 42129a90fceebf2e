"""The simulator's web page, in a browser that can reach only the page's own files.

Pyodide takes seconds to load, so the tests share one page and each starts from the default options.
"""

import asyncio
import base64
import json
import re
import threading
import zlib
from collections.abc import AsyncIterator, Iterator
from functools import partial
from http.server import ThreadingHTTPServer
from pathlib import Path
from time import monotonic
from typing import ClassVar

import pytest
import pytest_asyncio
from playwright.async_api import Browser, Locator, Page, Route, expect

from analysis.simulation import algorithm, exercises, trials
from analysis.simulation.page import downloads, site
from tests.support.browser.pages import (
    check_controls_are_reachable,
    check_layout_and_accessibility,
    in_order,
    new_context,
)
from tests.support.harness import WAIT_TIMEOUT
from tests.support.simulation.student_solutions import (
    MISTAKES,
    SUBMISSIONS,
    WAIT_ALL,
    correct_solution,
    mutated_solution,
    reference_solution,
    submitted_solution,
)

pytestmark = pytest.mark.asyncio(loop_scope="session")

LOAD_TIMEOUT_MS = 4 * WAIT_TIMEOUT * 1000
"""Milliseconds until Python has loaded on a busy machine."""
READ = 'return self.storage.get("value")'
LATER_STEP = re.compile(r"step ([2-9]|\d\d)")
"""The time of a run after its first step."""


class PlainHostHandler(site.StaticFileHandler):
    """A static host that knows only the media types of HTML, CSS and `.js`, and records the requests."""

    requested: ClassVar[list[str]] = []

    def guess_type(self, path):
        is_known = path.endswith((".html", ".css", ".js"))
        return super().guess_type(path) if is_known else "application/octet-stream"

    def log_request(self, *arguments):
        self.requested.append(self.path)


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The page below a subpath of a static host."""
    folder = tmp_path_factory.mktemp("site")
    try:
        site.build(folder / "course")
    except downloads.PackageUnavailableError as error:
        pytest.skip(str(error))
    with ThreadingHTTPServer((site.HOST, 0), partial(PlainHostHandler, directory=str(folder))) as host:
        threading.Thread(target=host.serve_forever, daemon=True).start()
        yield f"http://{site.HOST}:{host.server_port}/course/"
        host.shutdown()


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def opened(browser: Browser, address: str) -> AsyncIterator[tuple[Page, list[str]]]:
    """The page, and its complaints. A request to another host is one."""
    context = await new_context(
        browser, accept_downloads=True, permissions=["clipboard-read", "clipboard-write"]
    )
    page = await context.new_page()
    errors: list[str] = []

    async def refuse(route: Route) -> None:
        errors.append(f"a request to {route.request.url}")
        await route.abort()

    await context.route(lambda url: not url.startswith((address, "blob:", "data:", "file:")), refuse)
    page.on("console", lambda message: errors.append(message.text) if message.type == "error" else None)
    page.on("pageerror", lambda error: errors.append(str(error)))
    await page.goto(address)
    await wait_until_ready(page)
    yield page, errors
    await context.close()


@pytest_asyncio.fixture(loop_scope="session")
async def simulator(opened: tuple[Page, list[str]]) -> AsyncIterator[Page]:
    """The page with its first algorithm and the usual options. The test fails if it has complaints."""
    page, errors = opened
    await page.set_viewport_size({"width": 1280, "height": 800})
    if await page.locator("#stop").is_enabled():
        await press(page, "stop")
    await wait_until_ready(page)
    await page.emulate_media(reduced_motion="no-preference")
    await page.evaluate("localStorage.clear()")
    await press(page, "playground")
    yield page
    complaints = [*errors]
    errors.clear()
    assert complaints == []


async def wait_until_ready(page: Page) -> None:
    await expect(page.locator("#run")).to_be_enabled(timeout=LOAD_TIMEOUT_MS)


async def press(page: Page, button_id: str) -> None:
    await page.locator(f"#{button_id}").click()


async def expect_run_action(page: Page, action: str) -> None:
    """Wait until the main button offers this action: `run`, `pause` or `resume`."""
    await expect(page.locator("#run")).to_have_attribute("data-action", action)


async def choose_exercise(page: Page, exercise: str) -> None:
    await page.locator("#ladder").get_by_text(f". {exercise}").click()


async def choose_algorithm(page: Page, name: str) -> None:
    await page.locator("#algorithm").select_option(name)


async def step(page: Page, times: int) -> None:
    """Go on step by step: each shows before the next begins."""
    for _ in range(times):
        before = await page.locator("#time").inner_text()
        await press(page, "step")
        await expect(page.locator("#time")).not_to_have_text(before)


async def step_to_messages(page: Page) -> None:
    """Go on until messages are on their way."""
    await choose_algorithm(page, "majority")
    while await page.locator("#world .signal").count() < 2:
        await step(page, 1)


async def read_code(page: Page) -> str:
    """Return the editor's text. The document has only the lines that are in view."""
    return await page.evaluate("ace.edit('code').getValue()")


async def press_keys(page: Page, *keys: str) -> None:
    for key in keys:
        await page.keyboard.press(key)


async def paste_code(page: Page, code: str) -> None:
    await page.evaluate("code => navigator.clipboard.writeText(code)", code)
    await press(page, "code")
    await press_keys(page, "Control+a", "Control+v")


async def type_at_end(page: Page, text: str) -> None:
    await press(page, "code")
    await press_keys(page, "Control+End")
    await page.keyboard.type(text)


async def copy_link(page: Page) -> str:
    await press(page, "share")
    await expect(page.locator("#link")).to_be_visible()
    return await page.evaluate("navigator.clipboard.readText()")


async def go_to_scene(page: Page, story: str, number: int, step: int) -> None:
    await page.emulate_media(reduced_motion="reduce")
    await page.locator(f"[data-story={story}]").click()
    for _ in range(number - 1):
        await press(page, "story-next")
    await expect(page.locator("#time")).to_have_text(f"step {step}")


async def change_code(page: Page, old: str, new: str) -> int:
    """Change the text of the example, and return the line."""
    code = await read_code(page)
    await paste_code(page, code.replace(old, new))
    return 1 + code.partition(old)[0].count("\n")


async def center_of(target: Locator) -> tuple[float, float]:
    box = await target.bounding_box()
    assert box
    return box["x"] + box["width"] / 2, box["y"] + box["height"] / 2


async def test_run_pause_and_step(simulator: Page) -> None:
    time = simulator.locator("#time")
    await choose_algorithm(simulator, "majority")
    await press(simulator, "run")
    await expect(time).to_have_text(LATER_STEP)
    await press(simulator, "run")
    await expect_run_action(simulator, "resume")
    await step(simulator, 1)
    stopped = await time.inner_text()
    assert re.fullmatch(r"step \d+", stopped)
    await simulator.locator("h1").click()
    await simulator.keyboard.press("ArrowRight")
    await expect(time).to_have_text(f"step {int(stopped.split()[1]) + 1}")
    await simulator.keyboard.press("Space")
    await expect_run_action(simulator, "pause")
    await press(simulator, "stop")
    await expect(time).to_have_text("step 0")
    await expect(simulator.locator("#world .signal")).to_have_count(0)


@pytest.mark.long
async def test_every_builtin_algorithm_runs(simulator: Page) -> None:
    await simulator.locator("#speed").fill("100")
    for name in algorithm.list_builtin_algorithms():
        await choose_algorithm(simulator, name)
        await press(simulator, "run")
        await expect(simulator.locator("#events [data-event=return]").first).to_be_attached()
        await expect(simulator.locator("#note")).to_be_hidden()
        await press(simulator, "stop")


async def test_seed_search_finds_violation(simulator: Page, tmp_path: Path) -> None:
    await choose_algorithm(simulator, "majority")
    await simulator.locator("#set-more").fill("--patience 300")  # This leaves small worlds out.
    await press(simulator, "find")
    await expect(simulator.locator("#verdict")).to_have_class("verdict violated", timeout=LOAD_TIMEOUT_MS)
    await press(simulator, "take")
    assert int(await simulator.locator("#set-seed").input_value()) < 100
    listed = simulator.locator("#contradictions li")
    await expect(listed.first).to_have_text(
        re.compile(r"^c\d (write\(\d+\)|read\(\) → \d+), steps \d+ to \d+$")
    )
    await expect_run_action(simulator, "resume")
    await expect(simulator.locator("#world .caption").first).to_have_text(re.compile(r"^\d+ \(v\d+\)$"))
    count = await listed.count()
    async with simulator.expect_popup() as popup:
        await press(simulator, "replay")
    await expect((await popup.value).locator("#contradictions button")).to_have_count(count)
    await (await popup.value).reload()
    await expect((await popup.value).locator("#contradictions button")).to_have_count(count)
    await (await popup.value).close()
    async with simulator.expect_download() as download:
        await press(simulator, "download")
    await (await download.value).save_as(tmp_path / "replay.html")
    assert '"holds":false' in (tmp_path / "replay.html").read_text()


async def test_search_keeps_options(simulator: Page) -> None:
    for name in ("example", "majority"):
        await choose_algorithm(simulator, name)
        await press(simulator, "find")
        await expect(simulator.locator("#note.wrong")).to_contain_text(in_order(3), timeout=LOAD_TIMEOUT_MS)
        await expect(simulator.locator("#verdict")).to_have_class("verdict violated")
        await expect(simulator.locator("#found")).to_contain_text("--order")
        await expect(simulator.locator("#set-more")).to_have_value("")
    await press(simulator, "take")
    await expect(simulator.locator("#set-more")).to_have_value(re.compile("--order"))


async def check_solution(page: Page, exercise: str, source: str) -> None:
    await choose_exercise(page, exercise)
    await paste_code(page, source)
    await press(page, "find")
    await expect(page.locator("#run")).to_be_enabled(timeout=3 * LOAD_TIMEOUT_MS)


@pytest.mark.long
async def test_solved_exercise_carries_over_to_next(simulator: Page) -> None:
    await check_solution(simulator, "copies", mutated_solution("copies", "await self", "self"))
    await expect(simulator.locator("#note")).to_contain_text(in_order("line 20", "await"))
    await expect(simulator.locator("#output")).to_be_empty()
    await check_solution(simulator, "copies", mutated_solution("copies", WAIT_ALL, "pass"))
    await expect(simulator.locator("#note")).to_contain_text(in_order("n2", "send"))
    await simulator.set_viewport_size({"width": 1366, "height": 768})
    await check_solution(simulator, "copies", submitted_solution("copies", "waits for a majority"))
    await expect(simulator.locator("#world .node")).to_have_count(3)
    for part in await simulator.locator("#verdict, #contradictions, #note, #world .node, #types").all():
        await expect(part).to_be_in_viewport(ratio=0.99)
    await expect(simulator.locator("#set-nodes")).to_be_hidden()
    await expect(simulator.locator("#ladder .done")).to_have_count(0)
    await expect(simulator.locator("#next-exercise")).to_be_hidden()
    await check_solution(simulator, "copies", correct_solution("copies"))
    await expect(simulator.locator("#verdict")).to_have_class("verdict holds")
    await expect(simulator.locator("#ladder .done")).to_contain_text("copies")
    await press(simulator, "next-exercise")
    await expect(simulator.locator("#next-exercise")).to_be_hidden()
    assert await read_code(simulator) == correct_solution("copies")
    await simulator.locator("#task summary").nth(1).click()  # The first holds the rules.
    hint = exercises.load_exercises()["majority"].hints[0].replace("`", "")
    await expect(simulator.locator("#task details[open] p")).to_have_text(hint)


async def test_opens_code_saved_by_dea37d5(simulator: Page) -> None:
    await simulator.evaluate("localStorage.setItem('algorithm log', '# my log')")
    await choose_exercise(simulator, "log")
    assert await read_code(simulator) == "# my log"


async def test_parallel_trials_match_sequential_result(simulator: Page, tmp_path: Path) -> None:
    """Stop ends a check. The next one has a mistake that several of the last trials find."""
    await choose_exercise(simulator, "atomic")
    await paste_code(simulator, reference_solution("atomic"))
    await press(simulator, "find")
    if await simulator.evaluate("navigator.hardwareConcurrency") > 1 and len(simulator.workers) < 2:
        await simulator.wait_for_event("worker")
    await press(simulator, "stop")
    await wait_until_ready(simulator)
    source = submitted_solution("majority", "takes two for a majority")
    (tmp_path / "mine.py").write_text(source)
    await check_solution(simulator, "majority", source)
    alone = trials.iter_trial_results(
        trials.exercise_trials("majority", str(tmp_path / "mine.py")), processes=1
    )
    expected = await asyncio.to_thread(list, alone)
    assert await simulator.locator("#findings li").all_text_contents() == [
        finding.sentence for finding in expected
    ]
    assert expected[-1].mistake
    await expect(simulator.locator("#note")).to_contain_text(expected[-1].mistake.replace("`", ""))


@pytest.mark.long
@pytest.mark.parametrize("exercise", exercises.load_exercises())
async def test_each_mistake_is_diagnosed(simulator: Page, exercise: str) -> None:
    seconds = []
    wrong = [mutated_solution(*row) for row in MISTAKES if row[0] == exercise]
    wrong += [
        submitted_solution(exercise, name) for name in SUBMISSIONS.get(exercise, {}).get("mistakes", ())
    ]
    for source in wrong:
        started_at = monotonic()
        await check_solution(simulator, exercise, source)
        await expect(simulator.locator("#note")).to_be_visible()
        await expect(simulator.locator("#verdict")).to_contain_text("✗")
        seconds.append(monotonic() - started_at)
    await check_solution(simulator, exercise, reference_solution(exercise))
    await expect(simulator.locator("#verdict")).to_have_class("verdict holds")
    print(f"{exercise}: at most {max(seconds, default=0):.1f} s")


async def test_pauses_at_violation_and_resumes(simulator: Page) -> None:
    await simulator.locator("#speed").fill("100")
    await press(simulator, "run")
    await expect(simulator.locator("#verdict")).to_have_class("verdict violated")
    await expect(simulator.locator("#contradictions li").nth(1)).to_be_visible()
    paused = await simulator.locator("#time").inner_text()
    await press(simulator, "run")
    await expect(simulator.locator("#time")).not_to_have_text(paused)
    await expect_run_action(simulator, "pause")


async def test_run_button_resets_after_edit(simulator: Page) -> None:
    await step(simulator, 1)
    await expect_run_action(simulator, "resume")
    await simulator.locator("#set-seed").fill("2")
    await expect_run_action(simulator, "run")
    await simulator.locator("#set-seed").fill("1")
    await expect_run_action(simulator, "resume")
    await type_at_end(simulator, " ")
    await expect_run_action(simulator, "run")


async def test_click_drops_message(simulator: Page) -> None:
    await step_to_messages(simulator)
    signal = simulator.locator("#world .signal").first
    where = await center_of(signal)
    await simulator.mouse.move(*where)
    await expect(simulator.locator("#tip")).to_be_visible()
    lost = await simulator.locator("#tip p").first.inner_text()
    message = simulator.locator(
        f"#world .signal[data-message='{await signal.get_attribute('data-message')}']"
    )
    await simulator.mouse.click(*where)
    await expect(message).to_have_count(0)
    await expect(simulator.locator("#events li").first).to_contain_text(lost)
    before = await simulator.locator("#world .signal").count()
    await simulator.locator("#world .signal").first.press("Enter")
    await expect(simulator.locator("#world .signal")).to_have_count(before - 1)


async def test_drag_creates_partition(simulator: Page) -> None:
    await step(simulator, 1)
    await simulator.locator("#world .ring").scroll_into_view_if_needed()
    box = await simulator.locator("#world .ring").bounding_box()
    assert box
    height = box["y"] + box["height"] * 0.6
    await simulator.mouse.move(box["x"] - 20, height)
    await simulator.mouse.down()
    await simulator.mouse.move(box["x"] + box["width"] + 20, height, steps=4)
    await expect(simulator.locator("#world .cut")).to_have_count(1)
    await simulator.mouse.up()
    await expect(simulator.locator("#events")).to_contain_text("n1 n2 n5 | n3 n4")
    await expect(simulator.locator("#world .side")).to_have_count(2)
    await press(simulator, "heal")
    await expect(simulator.locator("#world .side")).to_have_count(0)
    await simulator.locator("#nodes tr").nth(1).get_by_role("checkbox").check()
    await press(simulator, "cut")
    await expect(simulator.locator("#events")).to_contain_text("n2 | n1 n3 n4 n5")


async def test_click_crashes_and_restarts_node(simulator: Page) -> None:
    await step(simulator, 1)
    await simulator.locator("#world .node").first.click()
    await expect(simulator.locator("#world .node.crashed")).to_have_count(1)
    await expect(simulator.locator("#nodes tr").first).to_contain_text("crashed")
    await simulator.locator("#world .node").first.click()
    await expect(simulator.locator("#world .node.crashed")).to_have_count(0)
    await simulator.locator("#nodes tr").nth(2).get_by_role("button").first.click()  # Pause n3
    await expect(simulator.locator("#world .node.paused")).to_have_count(1)
    await simulator.locator("#nodes tr").nth(2).get_by_role("button").first.click()  # Resume n3
    await expect(simulator.locator("#world .node.paused")).to_have_count(0)


async def test_code_error_shows_line(simulator: Page) -> None:
    line = await change_code(simulator, READ, "return (")
    await press(simulator, "run")
    await expect(simulator.locator("#note")).to_contain_text(f"algorithm, line {line}: '(' was never closed")
    await expect(simulator.locator("#code .ace_gutter-cell.ace_error")).to_have_text(str(line))
    await change_code(simulator, "return (", "return self.storage['nothing']")
    await simulator.locator("#speed").fill("100")
    await press(simulator, "run")
    await expect(simulator.locator("#note")).to_contain_text(f"read: line {line}: KeyError: 'nothing'")


async def test_output_stays_if_the_code_cannot_run(simulator):
    await paste_code(simulator, "print('hello')")
    await press(simulator, "run")

    await expect(simulator.locator("#note.wrong")).to_be_visible()
    await expect(simulator.locator("#output")).to_have_text("hello")


async def test_student_types_a_solution_to_the_first_exercise(simulator: Page) -> None:
    await choose_exercise(simulator, "copies")
    await press(simulator, "code")
    await press_keys(simulator, "Control+Home", "ArrowDown")
    await simulator.keyboard.type("\n@dataclass(frozen=True)\nclass Copy:\nvalue: int")

    await press_keys(simulator, "Control+End", "ArrowLeft", "Enter")
    await simulator.keyboard.type(
        "await self.quorum([self.ask(n, Copy(value)) for n in self.nodes], len(self.nodes))\n"
    )
    await press_keys(simulator, "Shift+Tab")
    await simulator.keyboard.type(
        '@endpoint(Copy)\ndef copy(self, message, sender):\nself.storage["value"] = message.value'
    )
    await press(simulator, "find")

    await expect(simulator.locator("#verdict")).to_have_class("verdict holds", timeout=3 * LOAD_TIMEOUT_MS)
    await expect(simulator.locator("#ladder .done")).to_contain_text("copies")

    # The grade belongs to the code that was checked.
    await type_at_end(simulator, "x")
    await expect(simulator.locator("#verdict")).to_have_class("verdict open")
    await expect(simulator.locator("#ladder .done")).to_have_count(0)
    await expect(simulator.locator("#next-exercise")).to_be_hidden()

    await press_keys(simulator, "Backspace")
    await expect(simulator.locator("#verdict")).to_have_class("verdict holds")
    await expect(simulator.locator("#ladder .done")).to_contain_text("copies")


async def test_note_and_trials_belong_to_the_code_that_was_checked(simulator):
    await check_solution(simulator, "copies", mutated_solution("copies", WAIT_ALL, "pass"))
    note, trials = simulator.locator("#note"), simulator.locator("#covered summary")
    await expect(note).to_contain_class("wrong")

    await type_at_end(simulator, "x")
    await expect(note).not_to_contain_class("wrong")
    await expect(note).to_contain_text(in_order("Before your change", "n2", "send"))
    await expect(trials).to_contain_text("before your change")

    await press_keys(simulator, "Backspace")
    await expect(note).to_contain_class("wrong")
    await expect(trials).to_have_text("What was tried")


async def test_edit_during_a_check_ends_it_without_a_grade(simulator):
    await choose_exercise(simulator, "copies")
    await paste_code(simulator, correct_solution("copies"))
    await simulator.locator("#find").evaluate("find => { find.click(); ace.edit('code').insert('x'); }")

    await expect(simulator.locator("#note")).to_contain_text("stopped")
    await wait_until_ready(simulator)
    await expect(simulator.locator("#verdict")).to_have_class("verdict open")
    await expect(simulator.locator("#ladder .done")).to_have_count(0)


async def test_exercise_that_1_14_0_has_marked_stays_done_until_an_edit(simulator):
    await simulator.evaluate("localStorage.setItem('done copies', 'yes')")
    await simulator.reload()
    await choose_exercise(simulator, "copies")
    await expect(simulator.locator("#ladder .done")).to_contain_text("copies")

    await type_at_end(simulator, "x")
    await expect(simulator.locator("#ladder .done")).to_have_count(0)


async def test_builtin_algorithm_opens_at_its_node_class(simulator: Page) -> None:
    await simulator.set_viewport_size({"width": 1366, "height": 768})
    await choose_algorithm(simulator, "raft")

    await expect(simulator.locator("#code .ace_line", has_text="class Raft(")).to_be_in_viewport()


async def test_editor_indents_undoes_searches_and_lets_go(simulator: Page) -> None:
    await expect(simulator.locator("#code .ace_keyword").first).to_have_text("from")
    lines = site.EXAMPLE_SOURCE.splitlines(keepends=True)

    await press(simulator, "code")
    await press_keys(simulator, "Control+End", "Shift+ArrowUp", "Shift+ArrowUp", "Tab")
    assert await read_code(simulator) == "".join([*lines[:-2], *(f"    {line}" for line in lines[-2:])])

    await press_keys(simulator, "Control+z")
    assert await read_code(simulator) == site.EXAMPLE_SOURCE

    await press_keys(simulator, "Control+Home", "Control+f")
    await simulator.keyboard.type("storage")
    await expect(simulator.locator(".ace_search_counter")).to_have_text(in_order(1, 2))

    await press_keys(simulator, "Escape")
    await expect(simulator.locator(".ace_search")).to_be_hidden()
    await press_keys(simulator, "Escape", "Tab")
    await expect(simulator.locator("#set-nodes")).to_be_focused()


async def test_link_and_reload_keep_later_work(simulator: Page) -> None:
    await type_at_end(simulator, "# first")
    await simulator.locator("#set-loss").click(click_count=3)
    await simulator.keyboard.type("7")
    link = await copy_link(simulator)
    await type_at_end(simulator, ", later")

    await simulator.reload()
    await expect(simulator.locator("#code")).to_contain_text("# first, later")
    await expect(simulator.locator("#set-loss")).to_have_value("7")

    await simulator.goto("about:blank")
    await simulator.goto(link)
    await expect(simulator.locator("#algorithm")).to_have_value("/from a link")
    await type_at_end(simulator, ", other")
    await simulator.reload()
    await expect(simulator.locator("#code")).to_contain_text("# first, other")

    await choose_algorithm(simulator, "own")
    assert await read_code(simulator) == site.EXAMPLE_SOURCE + "# first, later"

    await simulator.goto(link)
    await expect(simulator.locator("#note")).to_contain_text("link")
    await choose_algorithm(simulator, "own")
    await expect(simulator.locator("#note")).to_be_hidden()


@pytest.mark.parametrize("draft", ["own", "majority"])
async def test_link_has_the_run_that_was_found_and_leaves_own_options_alone(simulator, draft):
    await type_at_end(simulator, "# mine")
    await simulator.locator("#set-seed").fill("77")
    await choose_algorithm(simulator, draft)
    await copy_link(simulator)

    await press(simulator, "find")
    await expect(simulator.locator("#note.wrong")).to_be_visible(timeout=LOAD_TIMEOUT_MS)
    await expect(simulator.locator("#verdict")).to_have_class("verdict violated")
    await expect(simulator.locator("#link")).to_be_hidden()
    operations = await simulator.locator("#contradictions li").all_inner_texts()

    await simulator.goto(await copy_link(simulator))
    await expect(simulator.locator("#set-more")).to_have_value(re.compile("--order"))
    await simulator.locator("#speed").fill("100")
    await press(simulator, "run")
    await expect(simulator.locator("#contradictions li")).to_have_text(operations)

    await choose_algorithm(simulator, "own")
    await expect(simulator.locator("#set-seed")).to_have_value("77")
    await expect(simulator.locator("#set-more")).to_have_value("")
    await choose_algorithm(simulator, "/from a link")
    await expect(simulator.locator("#set-more")).to_have_value(re.compile("--order"))


async def test_edit_of_another_algorithm_becomes_a_draft(simulator: Page) -> None:
    drafts = {"own": "example", "/my abd": "abd", "/my abd 2": "abd"}
    for number, name in enumerate(drafts.values()):
        await choose_algorithm(simulator, name)
        await type_at_end(simulator, f"#{number}")

    for number, draft in enumerate(drafts):
        await choose_algorithm(simulator, draft)
        assert (await read_code(simulator)).endswith(f"\n#{number}")

    simulator.once("dialog", lambda dialog: dialog.accept())
    await press(simulator, "delete")
    await expect(simulator.locator("#algorithm optgroup").first.locator("option")).to_have_count(2)


async def test_edit_does_not_overwrite_that_of_another_tab(simulator: Page) -> None:
    await type_at_end(simulator, "#")
    await simulator.evaluate("localStorage.setItem('algorithm', '# there')")

    await type_at_end(simulator, " here")

    copy = await simulator.locator("#algorithm").input_value()
    await choose_algorithm(simulator, "own")
    assert await read_code(simulator) == "# there"
    await choose_algorithm(simulator, copy)
    assert (await read_code(simulator)).endswith("# here")


async def test_opens_link_of_1_5_0_and_refuses_a_damaged_one(simulator: Page, address: str) -> None:
    content = {"code": "# shared", "name": "own", "options": ["--nodes", "4", "--exercise", "atomic"]}
    packed = (
        base64.urlsafe_b64encode(zlib.compress(json.dumps(content).encode(), wbits=-15)).decode().rstrip("=")
    )

    await simulator.goto(f"{address}#{packed}")
    await expect(simulator.locator("#ladder [aria-pressed=true]")).to_contain_text("atomic")
    await expect(simulator.locator("#world .node")).to_have_count(4)

    await simulator.goto(f"{address}#{packed[:20]}")
    await expect(simulator.locator("#note.wrong")).to_be_visible()
    assert await read_code(simulator) == "# shared"


async def test_story_plays_and_hands_over_the_controls(simulator: Page) -> None:
    await type_at_end(simulator, "# mine")
    await simulator.locator("#speed").press("End")
    story = site.load_stories()[0]

    await simulator.locator(f"[data-story={story['name']}]").click()
    for scene in (scene for run in story["runs"] for scene in run["scenes"]):
        await expect(simulator.locator("#caption")).to_have_text(scene["caption"].replace("`", ""))
        await expect_run_action(simulator, "resume")
        await expect(simulator.locator("#time")).to_have_text(f"step {scene['until']}")
        await expect(simulator.locator("#verdict.violated")).to_have_count(
            int(scene["claims"].get("holds") is False)
        )
        await simulator.locator("#story-next").dblclick()

    await expect(simulator.locator("#caption")).to_have_text(story["invitation"])
    await step(simulator, 1)
    await simulator.locator("#world .node").last.click()
    await expect(simulator.locator("#world .node.crashed")).to_have_count(1)

    await press(simulator, "toggle-code")
    await expect(simulator.locator("#code")).to_contain_text("Majority")
    await press(simulator, "playground")
    await expect(simulator.locator("#code")).to_contain_text("# mine")
    await expect(simulator.locator("#set-more")).to_have_value("")


async def test_story_fits_a_phone(simulator):
    await simulator.set_viewport_size({"width": 375, "height": 667})
    await go_to_scene(simulator, "partition", 4, 362)

    await expect(simulator.locator("#story")).to_be_in_viewport(ratio=0.99)
    await expect(simulator.locator("#world")).to_be_in_viewport(ratio=0.99)
    await expect(simulator.locator("[data-collection=log]")).to_be_in_viewport(ratio=0.99)

    await press(simulator, "playground")
    await expect(simulator.locator(".state #collections")).to_have_count(1)


async def test_next_brings_the_caption_back_into_view(simulator):
    await simulator.set_viewport_size({"width": 375, "height": 667})
    await go_to_scene(simulator, "election", 3, 195)

    await simulator.locator("#story-next").evaluate("(next) => { next.scrollIntoView(); next.click(); }")

    await expect(simulator.locator("#time")).not_to_have_text("step 195")
    await expect(simulator.locator("#story")).to_be_in_viewport(ratio=0.99)


async def test_next_waits_for_the_first_scene(simulator):
    begin = "(story) => { story.click(); return document.getElementById('story-next').disabled; }"
    assert await simulator.locator("[data-story=election]").evaluate(begin)

    await expect(simulator.locator("#story-next")).to_be_enabled()


async def test_clock_shows_whole_steps(simulator):
    # The first scene is short, so the page itself must note each text.
    texts = await simulator.locator("#time").evaluate_handle("""(clock) => {
      const texts = [];
      new MutationObserver(() => texts.push(clock.textContent)).observe(clock, { childList: true });
      return texts;
    }""")

    await simulator.locator("[data-story=election]").click()
    await expect(simulator.locator("#story-next")).to_be_enabled()
    await expect_run_action(simulator, "resume")

    shown = set(await texts.json_value())
    assert len(shown) > 1
    assert all(re.fullmatch(r"step \d+", text) for text in shown)


async def test_types_keep_their_colors_between_the_raft_stories(simulator):
    read_colors = "discs => discs.map(disc => [disc.parentNode.textContent, disc.dataset.color])"
    colors = []
    for story in site.load_stories()[1:]:
        await go_to_scene(simulator, story["name"], 4, story["runs"][0]["scenes"][3]["until"])
        colors.append(dict(await simulator.locator("#types .disc").evaluate_all(read_colors)))

    election, partition = colors
    assert election == partition
    assert len(set(election.values())) == 6


async def test_idle_page_requests_no_frames(simulator):
    await step(simulator, 1)

    # The browser numbers all requests for frames, so one by the page would leave a gap.
    ids = await simulator.evaluate("""async () => {
      const ids = [];
      while (ids.length < 10) await new Promise((resolve) => ids.push(requestAnimationFrame(resolve)));
      return ids;
    }""")
    assert ids[-1] - ids[-2] == 1


async def test_draws_raft_in_a_partition(simulator: Page) -> None:
    await go_to_scene(simulator, "partition", 4, 362)

    roles = simulator.locator("#nodes [data-variable=role]")
    await expect(roles).to_have_text(["old leader", "follower", "follower", "follower", "leader"])
    await expect(simulator.locator("#nodes [data-variable=term] .differs")).to_have_text(["1", "1"])
    await expect(simulator.locator("#world .client .call")).to_have_text(
        ["c1: write y = 3", "c2: write x = 4"]
    )

    log = simulator.locator("[data-collection=log]")
    await expect(log.locator("tr:has(.behind) th")).to_have_text(["n1", "n2"])
    await expect(log.locator(".behind")).to_contain_text([in_order(3, "committed")] * 2)
    await expect(log.locator("[data-node=n1] .uncommitted")).to_contain_text(["y = 3", "x = 4"])
    await expect(log.locator("[data-node=n5] .committed[data-color='1']")).to_have_count(3)
    await check_layout_and_accessibility(simulator)
    await check_controls_are_reachable(simulator)

    # A caption that may have become false is withdrawn, and returns with its run.
    caption = await simulator.locator("#caption").inner_text()
    await simulator.get_by_role("button", name="Crash n5").click()
    await expect(simulator.locator("#caption")).not_to_have_text(caption)
    await expect(roles.last).to_be_empty()
    await press(simulator, "story-again")
    await expect(simulator.locator("#caption")).to_have_text(caption)
    await expect(roles.last).to_have_text("leader")


async def test_messages_and_events_show_their_fields(simulator: Page) -> None:
    await go_to_scene(simulator, "election", 4, 214)
    await expect(simulator.locator("#nodes .changed")).to_have_text(["2", "n3"])

    colors = await simulator.locator("#types .disc").evaluate_all(
        "all => all.map((disc) => getComputedStyle(disc).backgroundColor)"
    )
    assert len(set(colors)) == len(colors) == 6

    await simulator.locator("#speed").press("Tab")
    await expect(simulator.locator("#world .signal:focus")).to_have_text("RequestVote")
    await expect(simulator.locator("#tip")).to_contain_text("last_index = 2")

    event = simulator.locator("#events [data-event=send]").first
    await expect(event).not_to_contain_text("last_index")
    await event.click()
    await expect(event).to_contain_text("last_index = 2")


LARGE_STATE = """
from analysis.simulation import Register

class Mine(Register):
    def start(self):
        super().start()
        self.note = "<img src=x>"
        self.storage["log"] = list(range(400 if self.id == "n9" else 1000))
        self.storage["<b>nested</b>"] = {"users": {"ann": ["<img src=x>", {"deep": [1]}]}}

    def read(self):
        return self.note

    def write(self, value):
        pass
"""


async def test_large_and_nested_state_stays_readable(simulator: Page) -> None:
    await paste_code(simulator, LARGE_STATE)
    await simulator.locator("#set-nodes").fill("9")
    await step(simulator, 1)

    log = simulator.locator("[data-collection=log]")
    await expect(log.locator("[data-node=n1] .cell").last).to_have_text("999")
    await expect(log.locator("[data-node=n9] .summary")).to_have_text(in_order(400))
    assert await log.locator(".cell").count() < 300
    await log.get_by_role("slider").press("Home")
    await expect(log.locator("[data-node=n9] .cell").first).to_have_text("0")

    await simulator.locator("[data-collection='<b>nested</b>.users.ann'] .cell").first.click()
    await expect(simulator.locator("#tip")).to_contain_text("<img src=x>")
    await expect(simulator.locator("#nodes [data-variable=note]")).to_have_text(["<img src=x>"] * 9)
    await expect(simulator.locator("img, #collections b, #events b, #tip b")).to_have_count(0)
    await check_controls_are_reachable(simulator)


async def test_says_so_if_a_script_does_not_load(browser: Browser, address: str) -> None:
    async with await new_context(browser) as context:
        page = await context.new_page()
        await page.route("**/draw.js", lambda route: route.abort())
        await page.goto(address)
        await expect(page.locator("#loading.wrong")).to_be_visible()


@pytest.mark.parametrize(
    ("name", "status", "worker_count"),
    [("pyodide.mjs", 404, 0), ("pyodide.asm.wasm", 200, 1), ("worker.js", 200, 1)],
)
async def test_says_once_that_python_cannot_load(browser, address, name, status, worker_count):
    async with await new_context(browser) as context:
        page, workers = await context.new_page(), []
        page.on("worker", lambda worker: workers.append(worker))
        await page.route(f"**/{name}", lambda route: route.fulfill(status=status, body="<html>"))

        await page.goto(address)

        await expect(page.locator("#loading.wrong")).to_be_visible(timeout=LOAD_TIMEOUT_MS)
        await page.locator("[data-story=election]").click()
        await expect(page.locator("#run")).to_be_disabled()
        await expect(page.locator("#story-next")).to_be_disabled()
        assert len(workers) <= worker_count


async def test_story_shows_its_nodes_while_python_loads(browser, address):
    async with await new_context(browser) as context:
        page, held = await context.new_page(), []
        await page.route("**/pyodide.asm.wasm", lambda route: held.append(route))
        await page.goto(address)
        await page.locator("#set-nodes").fill("2")

        await page.locator("[data-story=election]").click()

        await expect(page.locator("#set-nodes")).not_to_have_value("2")
        await expect(page.locator("#world .node")).to_have_count(int(await page.input_value("#set-nodes")))
        await expect(page.locator("#loading")).to_be_visible()
        for route in held:
            await route.abort()


async def test_code_reaches_neither_the_network_nor_the_storage(simulator, address):
    await paste_code(
        simulator,
        f"""import js
request = js.XMLHttpRequest.new()
request.open("GET", "{address}reached", False)
for attempt in (
    lambda: js.WorkerGlobalScope.prototype.fetch.call(js.self, "{address}reached").catch(lambda error: None),
    lambda: request.send(),
    lambda: js.eval("import('{address}reached')"),
    lambda: js.indexedDB.open("drafts"),
):
    try:
        attempt()
    except Exception as error:
        print(error.name)
{site.EXAMPLE_SOURCE}""",
    )

    await step(simulator, 2)

    await expect(simulator.locator("#output")).to_have_text("NetworkError EvalError SecurityError")
    assert "/course/reached" not in PlainHostHandler.requested


async def download_trace(page, path):
    async with page.expect_download() as download:
        await press(page, "download")
    await (await download.value).save_as(path)
    return json.loads(re.search(r'id="trace">(.*?)</script>', path.read_text())[1])


async def test_rewinds_to_the_same_run_or_to_a_new_one(simulator, tmp_path):
    path, time = tmp_path / "replay.html", simulator.locator("#time")
    await go_to_scene(simulator, "election", 3, 195)
    await expect(simulator.locator(".countdown")).to_have_count(4)
    await expect(simulator.locator(".countdown.first")).to_have_attribute("data-countdown", "n3")
    original = await download_trace(simulator, path)

    await simulator.locator("#timeline").focus()
    await press_keys(simulator, "ArrowLeft", "ArrowLeft")
    await expect(time).to_have_text("step 193")
    await step(simulator, 2)
    assert await download_trace(simulator, path) == original

    await simulator.locator("#timeline").click()
    await expect(time).to_have_text(re.compile(r"step 9\d$"))
    await simulator.get_by_role("button", name="Crash n4").click()
    await expect(simulator.locator("#timeline")).to_have_attribute("max", re.compile(r"^9\d$"))
    await simulator.locator("#request-kind").select_option("write")
    await simulator.locator("#request-node").select_option("n2")
    await press(simulator, "send")
    await expect(simulator.locator("#world [data-client=c2]")).to_contain_text("write")
    trace = await download_trace(simulator, path)
    assert [event["to"] for event in trace if event.get("from") == "c2"] == ["n2"]

    async with await simulator.context.new_page() as replay:
        await replay.goto(path.as_uri())
        await expect(replay.locator("#nodes tr:has(.crashed) th")).to_have_text(["n4"])
        await expect(replay.locator("#lanes")).to_contain_text("c2")
        await expect(replay.locator("#lanes [data-message]").first).to_be_attached()


async def test_warning_does_not_replace_an_error(simulator):
    await choose_exercise(simulator, "copies")
    await simulator.locator("#set-nodes").fill("1")
    first_read = 'if not hasattr(self, "seen"): self.seen = True; input()'
    await change_code(simulator, READ, f'{first_read}\n        self.send("n0", 1); print("sent")')
    await simulator.locator("#speed").fill("100")
    await press(simulator, "run")

    await expect(simulator.locator("#output")).to_contain_text("sent")
    await expect(simulator.locator("#note")).to_contain_text("input()")


async def test_student_sees_state_output_and_mistakes_without_scrolling(simulator, tmp_path):
    await simulator.set_viewport_size({"width": 1366, "height": 768})
    await choose_exercise(simulator, "copies")
    mistakes = 'import logging; logging.warning("logged"); self.send("n0", "</script>"); input()'
    line = await change_code(simulator, READ, mistakes)
    await simulator.locator("#speed").fill("100")
    await press(simulator, "run")

    await expect(simulator.locator("#output")).to_have_text(
        re.compile(r"(\d+, n\d: .*logged.*){2}", re.DOTALL)
    )
    await expect(simulator.locator("#note")).to_contain_text(in_order(f"line {line}", "input()"))
    await simulator.evaluate("scrollTo(0, 0)")
    for part in ("#output", "#nodes"):
        await expect(simulator.locator(part)).to_be_in_viewport(ratio=0.99)

    await simulator.set_viewport_size({"width": 390, "height": 800})
    await press(simulator, "code")
    await expect(simulator.locator("#run")).to_be_in_viewport()
    await press(simulator, "step")
    await expect(simulator.locator("#verdict")).to_be_in_viewport()

    trace = await download_trace(simulator, tmp_path / "replay.html")
    assert "'</script>'" in [event.get("text") for event in trace]


async def test_out_of_range_setting_prevents_run(simulator: Page) -> None:
    await simulator.locator("#set-nodes").fill("11")
    await press(simulator, "run")
    await expect(simulator.locator("#time")).to_have_text("step 0")
    await simulator.locator("#set-nodes").fill("10")
    await simulator.locator("#set-clients").fill("5")
    await simulator.locator("#set-more").fill("--crash n10@1")
    await step(simulator, 2)
    await expect(simulator.locator("#world .node")).to_have_count(10)
    await expect(simulator.locator("#world .client")).to_have_count(5)
    await expect(simulator.locator("#world .node.crashed")).to_have_count(1)


async def test_simulator_is_accessible(simulator: Page) -> None:
    await choose_exercise(simulator, "atomic")
    await step_to_messages(simulator)
    await check_layout_and_accessibility(simulator)
    await check_controls_are_reachable(simulator)


async def test_stops_infinite_loop_without_the_server(simulator: Page) -> None:
    line = await change_code(simulator, READ, "print('looping')\n        while True: pass") + 1
    await simulator.locator("#speed").fill("100")
    await press(simulator, "run")
    note = simulator.locator("#note")
    await expect(note).to_contain_text(in_order(f"line {line}"))
    await expect(simulator.locator("#code .ace_gutter-cell.ace_error")).to_have_text(str(line))
    await expect(simulator.locator("#output")).to_contain_text("looping")

    PlainHostHandler.requested.clear()
    await press(simulator, "stop")
    await choose_algorithm(simulator, "majority")
    await wait_until_ready(simulator)
    assert PlainHostHandler.requested == []

    await press(simulator, "run")
    await expect(simulator.locator("#time")).to_have_text(LATER_STEP)
    await expect(note).to_be_hidden()
