"""The client of `ratings` finds films by their titles, in a real replica."""

from uuid import uuid4

import pytest
from click.testing import CliRunner

from analysis.clients import client
from tests.support.harness import LoadBalancer
from tests.support.server.processes import run_replicas

TITLES = """\
1::Toy Story (1995)::
2::Toy Story 2 (1999)::
3::Dune (1984)::
4::Dune (2021)::
5::Postman, The (Postino, Il) (1994)::
6::Amélie's Supper (2001)::
7::1 (2009)::
"""


@pytest.fixture(scope="module")
def replica(tmp_path_factory):
    titles = tmp_path_factory.mktemp("films") / "movies.dat"
    titles.write_text(TITLES)
    with run_replicas("ratings", 1, MOVIES_FILE=str(titles)) as (replica,):
        yield replica


def enter(replica, *lines):
    """Type lines as a new user. Return the output of each, and the ids of the rated films."""
    user = uuid4().hex
    arguments = ["ratings", "--url", f"http://127.0.0.1:{replica.port}", "--user", user]
    result = CliRunner().invoke(
        client, arguments, input="\n".join([*lines, "exit\n"]), catch_exceptions=False
    )

    rows = replica.send("GET", f"/ratings/{user}").json["message"]["ratings"]
    return result.output.split("ratings> ")[1:-1], [row["movie"] for row in rows]


@pytest.mark.parametrize(
    ("name", "id"),
    [
        ("1", "1"),
        ("Toy Story (1995)", "1"),
        ("TOY story", "1"),
        ("toy story 2", "2"),
        ("dune 2021", "4"),
        ("the postman", "5"),
        ("postman", "5"),
        ("amelies supper", "6"),
        ("1 (2009)", "7"),
        ("1995", "1995"),
        ("Up", "Up"),
        ("Supper (2030)", "Supper (2030)"),
    ],
)
def test_name_means_one_film(replica, name, id):
    assert enter(replica, f"create {name} 4")[1] == [id]


@pytest.mark.parametrize(("name", "years"), [("dune", ("1984", "2021")), ("toy", ("1995", "1999"))])
def test_unclear_name_lists_the_candidates(replica, name, years):
    outputs, rated = enter(replica, f"create {name} 4", f"average {name}", f"search {name}")
    assert rated == []
    assert [all(year in output for year in years) for output in outputs] == [True] * 3


@pytest.mark.wording
def test_client_says_when_it_adds_a_film(replica):
    outputs, rated = enter(replica, "create Jaws 2 9", "create Jaws 2 4", "update JAWS 2 5", "create Jaws 3")
    assert ["new film" in output for output in outputs] == [False, True, False, True]
    assert rated == ["Jaws", "Jaws 2"]


def test_output_has_the_title(replica):
    outputs, rated = enter(replica, "create 3 4", "read 3", "average 3", "mine", "delete 3")
    assert ["Dune (1984)" in output for output in outputs] == [True] * 5
    assert rated == []


def test_refusal_has_the_title(replica):
    outputs, _ = enter(replica, "read 3", "delete 3", "create 3 4", "create 3 4")
    assert ["Dune (1984)" in output for output in outputs] == [True] * 4


@pytest.mark.parametrize(
    ("line", "status"),
    [
        *((line, 0) for line in ("create 3 4", "help", " ", "search nothing")),
        *((line, 1) for line in ("create dune 4", "create 3 9", "create 3 x", "create", "average x", "x")),
    ],
)
def test_script_exits_with_1_after_a_failed_command(replica, line, status):
    arguments = ["ratings", "--url", f"http://127.0.0.1:{replica.port}", "--user", uuid4().hex]
    result = CliRunner().invoke(client, arguments, input=f"{line}\ncreate 1 4\n", catch_exceptions=False)
    assert result.exit_code == status
    assert "Toy Story" in result.output


@pytest.mark.parametrize(
    ("accept", "status"),
    [
        ("text/html,*/*;q=0.8", 302),
        ("*/*", 200),
        ("text/html,application/json", 200),
        ("text/html, image/gif, image/jpeg, *; q=.2, */*; q=.2", 200),
        ("text/html, image/gif, image/jpeg, */*; q=0.2", 200),
    ],
)
def test_only_a_browser_is_sent_to_the_page(replica, accept, status):
    assert replica.send("GET", "/", Accept=accept).status == status


@pytest.mark.parametrize(("shell", "is_generated"), [({}, True), ({"SAMPLE_FILMS": "off"}, False)])
def test_fleet_has_the_bundled_films_unless_the_shell_turns_them_off(shell, is_generated):
    options = ("--config", "server/ratings/fleet.toml", "--env", "WAIT=5")
    with LoadBalancer(*options, replicas=1, env=shell) as lb:
        assert lb.call("GET", "/movies").json["message"]["generated"] is is_generated


def test_value_needs_a_user_and_a_film(replica):
    assert replica.send("GET", "/replication?user=ann").status == 400
