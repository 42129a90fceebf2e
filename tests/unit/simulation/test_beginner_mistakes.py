"""A beginner's mistake never gets a passing verdict, and its message names the line and the fix."""

import json

import pytest
from click.testing import CliRunner

from analysis.__main__ import commands

PRIMARY = """from dataclasses import dataclass
from analysis.simulation import Register, endpoint

@dataclass
class Put:
    value: int

@dataclass
class Get:
    pass

class Primary(Register):
    async def read(self):
        return await self.ask("n1", Get())

    async def write(self, value):
        await self.ask("n1", Put(value))

    @endpoint(Get)
    def get(self, message, sender):
        return self.storage.get("value")

    @endpoint(Put)
    def put(self, message, sender):
        self.storage["value"] = message.value
"""
READ = 'return await self.ask("n1", Get())'


@pytest.fixture
def simulate(tmp_path):
    def simulate(code, *options):
        path = tmp_path / "mine.py"
        path.write_text(code)
        return CliRunner().invoke(commands, ["simulate", str(path), "--steps=400", "--no-shrink", *options])

    return simulate


@pytest.mark.parametrize("options", [[], ["--search=2", "--delay=2"]])
@pytest.mark.parametrize(("message", "kind", "line"), [("Get", "read", 14), ("Put", "write", 17)])
def test_check_is_inconclusive_if_all_reads_or_all_writes_fail(simulate, message, kind, line, options):
    result = simulate(PRIMARY.replace(f'"n1", {message}', f'"n0", {message}'), *options)

    assert result.exit_code == 2
    assert f"{kind} 0 " in result.output
    assert result.output.count(f"line {line}:") == result.output.count("'n0'") == 1


@pytest.mark.slow
@pytest.mark.parametrize("script", [[], ["--script=n2:write/n2:read"]])
@pytest.mark.parametrize("message", ["Get", "Put"])
def test_exhaustive_search_is_inconclusive_if_all_reads_or_all_writes_fail(simulate, message, script):
    code = PRIMARY.replace(f'"n1", {message}', f'"n0", {message}')
    result = simulate(code, "--complete", "--nodes=2", "--json", *script)

    assert result.exit_code == 2
    assert json.loads(result.stdout)["holds"] is None


@pytest.mark.parametrize("options", [["--script=n2:write"], ["--script=n2:read", "--check=none"]])
def test_exhaustive_search_needs_no_read_that_is_untried_or_unchecked(simulate, options):
    assert simulate(PRIMARY.replace('"n1", Get', '"n0", Get'), "--complete", *options).exit_code == 0


@pytest.mark.wording
@pytest.mark.parametrize(("script", "exit_code"), [([], 2), (["--script=n1:write,n1:read"], 0)])
def test_exhaustive_search_says_that_it_grades_no_exercise(simulate, script, exit_code):
    result = simulate(PRIMARY, "--exercise=copies", "--complete", *script)

    assert result.exit_code == exit_code
    assert "does not grade" in result.stderr


@pytest.mark.parametrize(
    "options",
    [
        ["--script=n1:read,n1:write,n1:read"],
        ["--search=5", "--delay=2"],
        ["--complete", "--script=n1:write/n1:read"],
    ],
    ids=["run", "search", "complete"],
)
def test_check_is_inconclusive_if_only_the_initial_value_can_be_read(simulate, options):
    code = PRIMARY.replace(READ, f'{READ} and await self.ask("n0", Get())')

    assert simulate(code, *options).exit_code == 2
    assert simulate(PRIMARY, *options).exit_code == 0


@pytest.mark.parametrize("options", [[], ["--complete"]])
def test_script_need_not_read_after_its_write(simulate, options):
    assert simulate(PRIMARY, "--script=n1:read,n1:write", *options).exit_code == 0


@pytest.mark.parametrize("options", [[], ["--search=2", "--delay=2"], ["--complete", "--script=n1:read"]])
@pytest.mark.parametrize("call", ["time.sleep", "sleep"])
def test_blocking_sleep_is_skipped_with_a_warning(simulate, call, options):
    code = PRIMARY.replace(READ, f"{call}(3600); {READ}") + "import time\nfrom time import sleep\n"
    result = simulate(code, *options)

    assert result.exit_code == 0
    assert result.output.count("line 14:") == result.output.count("self.sleep") == 1


@pytest.mark.slow
def test_grade_includes_the_warning(tmp_path):
    (tmp_path / "mine.py").write_text(PRIMARY.replace('"n1", Get', '"n0", Get'))
    result = CliRunner().invoke(commands, ["grade", str(tmp_path), "--exercise=copies"])

    assert result.stdout.split()[:2] == ["mine.py", "wrong"]
    assert result.stdout.count("line 14:") == result.stdout.count("'n0'") == 1


@pytest.mark.parametrize("role", ["reader", "writer"])
def test_operation_that_nobody_tries_need_not_succeed(simulate, role):
    assert simulate(PRIMARY, "--roles", role).exit_code == 0


@pytest.mark.wording
def test_verdict_counts_the_successes_of_each_kind(simulate):
    result = simulate(PRIMARY, "--script=n1:write,n2:read,n3:read", "--crash=n3@0")

    assert result.exit_code == 0
    assert "read 1 of 2, write 1 of 1" in result.output


@pytest.mark.parametrize(("recipient", "warnings"), [("n9", 1), ("gateway", 0), ("c1", 0)])
def test_harmless_message_to_a_missing_node_only_warns(simulate, recipient, warnings):
    result = simulate(PRIMARY.replace(READ, f"self.send({recipient!r}, Get()); {READ}"), "--json")

    assert result.exit_code == 0
    assert len(json.loads(result.stdout)["warnings"]) == warnings


@pytest.mark.wording
@pytest.mark.parametrize(
    ("old", "new", "line", "fix"),
    [
        ("return await", "return", 14, "await"),
        (READ, 'return [self.ask("n1", Get())]', 14, "await"),
        (READ, 'return self.ask("n1", Get()) + 1', 14, "await"),
        (READ, 'value = self.ask("n1", Get())\n        await self.ask("n1", Put(value))', 14, "await"),
        ("put(self, message, sender)", "put(self, message)", 23, "put(self, message, sender)"),
        ("Put", "Write", 23, "another name"),
        (READ, "return input()", 14, "replace input()"),
    ],
)
def test_error_names_line_and_fix(simulate, old, new, line, fix):
    result = simulate(PRIMARY.replace(old, new))

    assert result.exit_code == 2
    assert fix in result.output.partition(f"line {line}: ")[2].partition("\n")[0]


@pytest.mark.parametrize(
    ("members", "expected"),
    [
        ("pass", "('n1', 'n2') 2"),
        ("nodes, majority = [], 7", "[] 7"),
        ("def members_changed(self): self.nodes, self.majority = [], 7", "[] 7"),
        ("majority = property(lambda self: 7)", "('n1', 'n2') 7"),
    ],
)
def test_any_node_has_nodes_and_majority_unless_it_defines_its_own(simulate, members, expected):
    code = f"""from analysis.simulation import Node, timer
class Mine(Node):
    {members}

    @timer(1)
    def tick(self):
        print(self.nodes, self.majority)
"""
    assert simulate(code, "--nodes=2").output.splitlines()[0] == expected


@pytest.mark.parametrize(("module", "is_advised"), [("engine.node", True), ("engines", False)])
def test_algorithm_of_distributed_game_is_sent_to_the_porting_table(simulate, module, is_advised):
    result = simulate(f"from {module} import Node\n")
    assert result.exit_code
    assert ("#port-an-algorithm-from-distributed-game" in result.output) is is_advised


@pytest.mark.parametrize(("base", "is_ported"), [("Node", False), ("Register", False), ("Register", True)])
def test_unported_methods_are_sent_to_the_porting_table(simulate, base, is_ported):
    code = f"""
from analysis.simulation import Register
from server.cluster.node import Node

class Mine({base}):
    def process_read_request(self, request=None):
        return self.storage.get("value")

    def process_write_request(self, request):
        self.storage["value"] = request

    {"read, write = process_read_request, process_write_request" if is_ported else ""}
"""
    result = simulate(code, "--nodes=1")

    assert (result.exit_code == 0) is is_ported
    assert ("#port-an-algorithm-from-distributed-game" in result.output) is not is_ported
