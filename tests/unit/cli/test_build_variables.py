"""`init` and `up` warn of the variables that a build lacks, because `.env` is not in its context."""

from pathlib import Path

import pytest

from loadbalancer.cli.project.build_variables import describe_missing_variables
from loadbalancer.cli.project.file import read_services
from loadbalancer.cli.project.lookup import read_project
from tests.support.assertions import assert_mentions
from tests.support.folders import write_files
from tests.support.harness import loadbalancer

FILES = {".env": "VITE_API=s3cret\nMODE=s3cret\nPUBLIC_EMPTY=\n", ".dockerignore": ".env\n.env.local"}


@pytest.mark.parametrize(
    ("instructions", "args", "files", "missing"),
    [
        ("", [], {}, {"VITE_API"}),
        ("arg OTHER \\\n  MODE\nFROM nginx", [], {}, {"VITE_API", "MODE"}),
        ('ARG VITE_API=""\nENV VITE_API=$VITE_API\nENV VITE_API "${VITE_API}"', [], {}, {"VITE_API"}),
        ("# ARG MODE\n# ENV VITE_API=1\nLABEL VITE_API=1", [], {}, {"VITE_API"}),
        ("", ["VITE_API"], {}, {"VITE_API"}),
        ("ARG VITE_API MODE", ["VITE_API", "MODE"], {}, set()),
        ("ARG MODE=1\nARG MODE\nENV A=1 VITE_API=/api", [], {}, set()),
        ("ENV VITE_API /api", [], {}, set()),
        ("RUN VITE_API=/api npm run build", [], {}, set()),
        ("ARG MODE", [], {".env.production": "VITE_API=/api\nMODE=1"}, {"MODE"}),
        ("", [], {".env.local": "VITE_API=/api"}, {"VITE_API"}),
        ("ARG MODE", [], {".dockerignore": ""}, set()),
        ("ARG MODE", [], {".env": "MODE='open"}, set()),
    ],
)
def test_names_what_nothing_supplies(tmp_path, instructions, args, files, missing):
    write_files(tmp_path, {**FILES, "Dockerfile": f"FROM node\n{instructions}\n", **files})
    warning = describe_missing_variables(tmp_path, tmp_path / "Dockerfile", args)

    assert {name for name in ("VITE_API", "MODE", "PUBLIC_EMPTY") if name in warning} == missing
    assert bool(warning) == bool(missing)
    assert "s3cret" not in warning


@pytest.mark.parametrize(
    ("instructions", "args", "steps"),
    [("", [], {"build.args", "ARG"}), ("ARG VITE_API", [], {"build.args"}), ("", ["VITE_API"], {"ARG"})],
)
def test_advises_only_the_missing_steps(tmp_path, instructions, args, steps):
    write_files(tmp_path, {**FILES, "Dockerfile": f"FROM node\n{instructions}\n"})
    warning = describe_missing_variables(tmp_path, tmp_path / "Dockerfile", args)
    assert {step for step in ("build.args", "ARG") if step in warning} == steps


def test_init_and_up_warn_until_the_argument_is_set(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    write_files(tmp_path, {".env": FILES[".env"], "Dockerfile": "FROM node\nARG VITE_API\n"})

    result = loadbalancer("init", "--name", "shop", env={"LB_URL": "unix:absent.sock"})
    assert result.returncode == 0
    assert_mentions(result.stderr, "VITE_API", "build.args")

    file = Path("lb.toml")
    read_services(read_project(file), ())
    assert_mentions(capsys.readouterr().err, "VITE_API", "build.args")

    file.write_text(file.read_text().replace('build = "."', 'build.args = { VITE_API = "/api" }'))
    read_services(read_project(file), ())
    assert capsys.readouterr().err == ""
