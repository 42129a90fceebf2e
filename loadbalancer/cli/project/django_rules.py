"""The rules of `init` for the settings of a Django project. They search the source, and never import it."""

import re
from pathlib import Path

from loadbalancer.cli.project.guess import Guess, list_files, read_source

_COLLECT_STATIC = "python manage.py collectstatic --noinput"

_STATIC_ROOT = "staticfiles"
"""The directory for the static files of a project whose settings name none."""

_DEVELOPMENT_MODULES = ("dev", "develop", "development", "local", "test", "testing")


def add_production_mode(guess: Guess, directory: Path, dockerfile: str = "") -> None:
    """Select the production settings, and ask the user to turn `DEBUG` off if it may still be on.

    Args:
        dockerfile: The text of the Dockerfile that is used, if any. It may have made the choice already.
    """
    if re.search(r"(?m)^[^#\n]*\bDJANGO_SETTINGS_MODULE\b", dockerfile):
        return

    if module := _find_production_module(directory):
        env = guess.options.get("env")
        guess.options["env"] = {**(env if isinstance(env, dict) else {}), "DJANGO_SETTINGS_MODULE": module}
        sources = [_read_settings(directory)]
        if "SECRET_KEY" not in sources[0]:
            guess.steps.append(
                f"make {module} read SECRET_KEY from a variable, and set that in an `env-file`"
            )
    else:
        sources = [read_source(file) for file in _list_settings(directory)]

    if any(_find_value(source, "DEBUG") not in ("", "False") for source in sources):
        guess.steps.append(
            "make sure that Django's DEBUG is False, because its pages reveal code and settings"
        )


def add_settings(guess: Guess, directory: Path, host: str | None) -> None:
    """Add the keys and steps that the settings demand of a process."""
    settings = _read_settings(directory)

    names = sorted(set(re.findall(r"""(?:getenv|environ|environ\.get)[(\[]["'](\w+)""", settings)))
    if names:
        guess.steps.append(f"set the variables that the site needs in an `env-file`: {', '.join(names)}")

    hosts = " ".join(re.findall(r"(?m)^\s*ALLOWED_HOSTS\s*\+?=\s*[\[(]([^\])]*)", settings))
    if {"*", host}.isdisjoint(re.findall(r"""["']([^"']+)["']""", hosts)):
        guess.steps.append(f"add {host or 'the host of the site'} to Django's ALLOWED_HOSTS")

    _add_static_files(guess, directory, settings)


def find_uploads(guess: Guess, directory: Path) -> list[str]:
    """Return a list with the directory of the uploads. If that is unknown, ask the user for it instead."""
    settings = _read_settings(directory)
    if media_root := _find_directory(settings, "MEDIA_ROOT"):
        return [f"{media_root}/"]

    models = read_source(*list_files(directory, ("*/models.py", "*/models/*.py")))
    if "MEDIA_ROOT" in settings or re.search(r"\b(File|Image)Field\(", models):
        key = "volume" if "build" in guess.options else "persist"
        guess.steps.append(f"add the directory of the uploads, which MEDIA_ROOT must name, to `{key}`")
    return []


def _add_static_files(guess: Guess, directory: Path, settings: str) -> None:
    manage = read_source(directory / "manage.py")
    default = re.search(r"""DJANGO_SETTINGS_MODULE["'],\s*["']([\w.]+)""", manage)
    module = _find_production_module(directory) or (default and default[1])

    if "STATIC_ROOT" in settings:
        static_root = _find_directory(settings, "STATIC_ROOT")
        guess.build.append(_COLLECT_STATIC)
    elif module and "django.contrib.staticfiles" in settings:
        # Django's own template has no STATIC_ROOT, without which `collectstatic` fails. So that `init` need
        # not edit the project, the build adds the setting in a module of its own.
        static_root = _STATIC_ROOT
        source = f"from {module} import *; STATIC_ROOT = '{static_root}'"
        guess.build += [
            f'echo "{source}" > static_settings.py',
            f"{_COLLECT_STATIC} --settings static_settings",
        ]
    else:
        return

    # WhiteNoise serves the files itself, provided that the settings tell it where they are.
    if "whitenoise" in settings and "STATIC_ROOT" in settings:
        return

    value = _find_value(settings, "STATIC_URL")
    url = re.fullmatch(r"""["']/?([\w-]+(?:/[\w-]+)*)/?["']""", value)
    is_on_other_host = re.match(r"""f?["'](https?:)?//""", value)

    if url and static_root and not static_root.startswith("/"):
        guess.options["static"] = {f"/{url[1]}": static_root}
    elif url:
        key = f'static = {{ "/{url[1]}" = "DIRECTORY" }}'
        guess.steps.append(f"add this line to lb.toml, with STATIC_ROOT as a path in the project: {key}")
    elif value and not is_on_other_host:
        key = 'static = { "/PREFIX" = "DIRECTORY" }'
        guess.steps.append(f"add this line to lb.toml, with the values of STATIC_URL and STATIC_ROOT: {key}")


def _find_production_module(directory: Path) -> str:
    files = list_files(directory, ("*/settings/production.py",))
    return ".".join(files[0].relative_to(directory).with_suffix("").parts) if files else ""


def _list_settings(directory: Path) -> list[Path]:
    """Return the files that may apply on a server. The production settings come last, because they win."""
    files = list_files(directory, ("*/settings.py", "*/settings/*.py"))
    if _find_production_module(directory):
        files = [file for file in files if file.stem not in _DEVELOPMENT_MODULES]
    return sorted(files, key=lambda file: file.stem == "production")


def _read_settings(directory: Path) -> str:
    settings = read_source(*_list_settings(directory))
    return re.sub(r"(?m)^\s*#.*", "", settings)


def _find_value(settings: str, name: str) -> str:
    """Return the source code of the last value that a setting is given, or else ""."""
    values: list[str] = re.findall(rf"(?m)^{name}\s*=\s*([^#\n]*)", settings)
    return values[-1].strip() if values else ""


def _find_directory(settings: str, name: str) -> str:
    """Return the directory that a setting names as a plain path or below `BASE_DIR`, or else ""."""
    value = _find_value(settings, name)

    if plain := re.fullmatch(r"""["'](?:\./)?(/?\w[\w./-]*?)/?["']""", value):
        return str(plain[1])

    part = r"""\s*[/,]\s*["']([\w-][\w./-]*)["']"""
    if not re.fullmatch(rf"(?:os\.path\.join\(|str\()?BASE_DIR(?:{part})+\)?", value):
        return ""
    return "/".join(directory.strip("/") for directory in re.findall(part, value))
