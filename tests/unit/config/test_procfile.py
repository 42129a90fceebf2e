"""Parsing of Procfiles, and how their process types combine with the configuration."""

import pytest

from loadbalancer.config.procfile import apply_procfile, parse_procfile, strip_procfile
from loadbalancer.config.service_spec import ProcessSpec, ServiceSpec
from loadbalancer.config.values.shell import add_procfile_shell

TEXT = "web: gunicorn app:app -b :$PORT\nrelease: ./migrate é\nworker: celery -A shop worker\n"
COMMANDS = {"web": "gunicorn app:app -b :$PORT", "release": "./migrate é", "worker": "celery -A shop worker"}


@pytest.mark.parametrize(
    "data",
    [
        TEXT.encode(),
        TEXT.replace("\n", "\r\n").encode("utf-8-sig"),
        TEXT.replace("\n", "\r\n").encode("utf-16"),
        TEXT.replace("\n", "\r").encode(),
        f"# web: old\n\n  {TEXT.replace(': ', ':')}  \n\x1a".encode(),
        TEXT.replace("web: ", "Web :\t").strip().encode(),
    ],
)
def test_reads_files_as_people_save_them(data: bytes) -> None:
    assert parse_procfile(data) == COMMANDS


@pytest.mark.parametrize(
    "line",
    [
        "s3cret",
        "worker:",
        "web: s3cret",
        "a.b: s3cret",
        "a: 's3cret",
        "a: s3cret \\",
        "a: s3cret\xa0x",
        "a: \0",
    ],
)
def test_error_names_the_line_but_not_its_content(line: str) -> None:
    with pytest.raises(ValueError, match="line 2") as raised:
        parse_procfile(f"web: app\n{line}\n".encode())
    assert "s3cret" not in str(raised.value)


@pytest.mark.parametrize(
    "configured",
    [
        ServiceSpec(procfile="Procfile"),
        ServiceSpec(procfile="Procfile", has_web=False),
        ServiceSpec(procfile="Procfile", command="mine", release_command="mine too"),
        ServiceSpec(procfile="Procfile", processes=(ProcessSpec(name="worker", replicas=3),)),
        ServiceSpec(procfile="Procfile", processes=(ProcessSpec(name="worker", command="mine"),)),
    ],
)
@pytest.mark.parametrize("commands", [COMMANDS, {"worker": "work"}])
def test_configuration_wins_and_can_be_recovered(configured: ServiceSpec, commands: dict[str, str]) -> None:
    spec = apply_procfile(apply_procfile(configured, {"worker": "old", "clock": "old"}), commands)
    assert strip_procfile(spec) == configured
    assert spec.has_web == (configured.has_web and bool(configured.command or "web" in commands))
    assert spec.command == configured.command or not configured.command
    (worker,) = spec.processes
    table = configured.get_process("worker") or ProcessSpec(name="worker")
    assert worker == table.model_copy(
        update={"command": table.command or add_procfile_shell(commands["worker"])}
    )


def test_table_needs_a_command_from_somewhere() -> None:
    spec = ServiceSpec(procfile="Procfile", processes=(ProcessSpec(name="clock", replicas=0),))
    with pytest.raises(ValueError, match=r"process\.clock\.command"):
        apply_procfile(spec, COMMANDS)
