"""A file that has lost its services is refused, but one that has only lost a stray key is not."""

import asyncio
from contextlib import nullcontext

import pytest

from loadbalancer.config.loader.last_good import load_with_fallback
from loadbalancer.config.loader.option_origins import SettingsError
from loadbalancer.platform.control.process_context import reload_configuration


@pytest.mark.parametrize(
    ("lines", "is_refused"),
    [
        ('empty = true\nallow = "10.0.0.0/8"', False),
        ('allow = "10.0.0.0/8"', True),
        ('empty = true\ncommand = "shop"', True),
        ('empty = true\n[service.shop]\ncommand = "shop"', True),
    ],
)
def test_removal_at_sighup_and_at_a_start(tmp_path, monkeypatch, lines, is_refused):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    (file := tmp_path / "server.toml").write_text(lines)
    load_with_fallback({}, file, {}, []).save_last_good()

    running = load_with_fallback({}, file, {}, [])
    assert not running.load_error

    file.write_text("empty = true" if "empty" in lines else "")
    assert bool(load_with_fallback({}, file, {}, []).load_error) == is_refused
    with pytest.raises(SettingsError, match="emptied") if is_refused else nullcontext():
        asyncio.run(reload_configuration(running, None))
