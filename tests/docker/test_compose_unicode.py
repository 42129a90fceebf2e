"""Compose reads every character of the models that `up` hands to it."""

import json
import sys

from loadbalancer.cli.compose.reading.choices import Choices, ComposeOptions
from loadbalancer.cli.compose.reading.project import ComposeProject


def test_every_character_reaches_compose(tmp_path):
    # Compose interpolates `$`, which its own models therefore have doubled.
    text = "".join(chr(code) for code in range(1, sys.maxunicode + 1) if not 0xD800 <= code <= 0xDFFF)
    text = text.replace("$", "$$")
    model = {"name": "unicode", "services": {"web": {"image": "web", "environment": {"TEXT": text}}}}
    project = ComposeProject(ComposeOptions(), model, Choices())

    output = tmp_path / "model.json"
    project.run_model(model, "config", "--format=json", f"--output={output}", failure="it is refused")
    is_unchanged = json.loads(output.read_bytes())["services"]["web"]["environment"]["TEXT"] == text
    assert is_unchanged, "a diff of this text would take minutes"
    assert project.read_config_hashes().keys() == {"web"}
