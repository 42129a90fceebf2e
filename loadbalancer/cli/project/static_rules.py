"""The rule of `init` for a directory with an `index.html`.

A static site sends each file as it is, so visitors could read a program, its passwords and its data. The rule
therefore refuses a directory with such a file, and warns about a file of a type that it does not know.

Excluding those files instead would publish any that the rule misses. They also suggest that the directory is
not a static site at all.
"""

import re
from pathlib import Path, PurePosixPath
from urllib.parse import unquote

from loadbalancer.artifacts.file_selection import select_files
from loadbalancer.artifacts.folders.file_kinds import is_database
from loadbalancer.cli.project.guess import (
    BROWSER_SUFFIXES,
    Guess,
    list_files,
    list_program_files,
    read_source,
)
from loadbalancer.errors import BadRequestError

_SERVER_FILES = ("config.ru", "composer.json", "server.js", "server.mjs", "server.ts")
"""A project with one of these has a server, for which its `public` directory is only the static part."""

_SERVER_CODE = re.compile(
    r"""
    \b(createServer|createSecureServer|Deno\.serve|Deno\.listen|Bun\.serve)\(
    | ^export\ default\s*\{\s*(async\s+)?fetch\b
    | ^(import|const|let|var|\})[^\n]{0,200}?(from\s*|require\()["']
      ((node:|npm:)?(https?|http2|net|express|fastify|koa|hono|ws)["']|jsr:|https://deno\.land/)
    """,
    re.VERBOSE | re.MULTILINE,
)
"""What only a script for a server has. Libraries for browsers import Node's modules too, but not at the start
of a line.
"""

_SITE_FILE = re.compile(
    r"""
    .*\.( x?html? | css | s[ac]ss | less | m?js | [jt]sx? | map | wasm | json | geojson | webmanifest
        | xml | xsl | rss | atom | txt | md | csv | ics | vcf | vtt | srt
        | a?png | jpe?g | gif | webp | avif | heic | bmp | tiff? | svg | ico | cur | glb | gltf
        | woff2? | [ot]tf | eot | mp[34] | m4[av] | og[agv] | opus | flac | wav | webm | mov | m3u8
        | pdf | epub | docx? | xlsx? | pptx? | od[tsp] )(\.(gz|br|zst))?
    | readme | licen[cs]e | copying | notice | authors | changelog | makefile | dockerfile
    | cname | _headers | _redirects | netlify\.toml | thumbs\.db
    """,
    re.VERBOSE | re.IGNORECASE,
)
"""The names of pages, assets and documents, and of the harmless files that usually lie beside them."""

_PRIVATE_FILE = re.compile(
    r"""
    .*\.( sh | bash | ps1 | bat | sql | dump | bak | log | tar | tgz | zip | 7z | rar
        | pem | key | p12 | pfx | jks | kdbx | env | tfstate | tfvars )(\.(gz|bz2|xz|zst))?
    """,
    re.VERBOSE | re.IGNORECASE,
)

_SECRET_FILE = re.compile(
    r"(credentials?|secrets?|passwords?|client.?secret.*|service.?account.*)\.(json|txt|csv|xml)",
    re.IGNORECASE,
)
"""The usual names of files with keys, whose types are also those of a site's content."""

_LINK = re.compile(r"""(?:["']|\b(?:href|src)=|\burl\()([^"'<>()?#\n]+)(?=["'>)?#])""")


def guess_static(directory: Path) -> Guess | None:
    """Raise `ValueError` if the site would publish a program, or a file that looks private."""
    for name in ("dist", "build", "_site", "public", "."):
        page = Path(name, "index.html").as_posix()
        if not (directory / page).is_file():
            continue

        if programs := _list_server_programs(directory, directory / name):
            raise ValueError(
                f"{page} looks like a static site, but {programs[0].relative_to(directory).as_posix()} is a "
                "program; to run it, add a Dockerfile, or a Procfile with the line `web: COMMAND`; to "
                "publish only the pages, run `init` in a directory that has nothing else"
            )

        unexpected = _list_unexpected_files(directory, directory / name)
        remedy = "move it elsewhere or list it in .gitignore" if name == "." else "move it elsewhere"
        if private := [file for file in unexpected if _looks_private(file)]:
            raise ValueError(
                f"{page} looks like a static site, but visitors could also download "
                f"{_format_files(directory, private)}; if such a file is private, {remedy}; if it is public, "
                "link to it from a page; then run `init` again"
            )

        # The project's own directory collects all sorts of files, so an unknown one may be private. A
        # directory such as `dist` was filled for visitors, often by a tool that has formats of its own.
        guess = Guess(page, {"static": name})
        if unexpected and name == ".":
            names = _format_files(directory, unexpected)
            guess.steps.append(f"visitors can also download {names}; if such a file is private, {remedy}")
        return guess
    return None


def _list_server_programs(directory: Path, site: Path) -> list[Path]:
    programs = [file for file in list_program_files(site) if file.suffix not in BROWSER_SUFFIXES]
    programs += list_files(directory, _SERVER_FILES)

    scripts = {file for file in list_program_files(site) if file.suffix in BROWSER_SUFFIXES}
    scripts.update(list_files(directory, ("app.[jt]s", "main.[jt]s", "index.[jt]s")))
    return programs + [file for file in sorted(scripts) if _SERVER_CODE.search(read_source(file))]


def _looks_private(file: Path) -> bool:
    return bool(_PRIVATE_FILE.fullmatch(file.name) or _SECRET_FILE.fullmatch(file.name)) or is_database(file)


def _format_files(directory: Path, files: list[Path]) -> str:
    names = ", ".join(file.relative_to(directory).as_posix() for file in files[:10])
    return f"{names} and {len(files) - 10} more" if len(files) > 10 else names


def _list_unexpected_files(directory: Path, site: Path) -> list[Path]:
    """Return the files that the site would serve, although nothing shows that they are meant for visitors."""
    files = _list_served_files(directory, site)
    others = [
        file
        for file in files
        if not _SITE_FILE.fullmatch(file.name) and "downloads" not in file.relative_to(site).parts
    ]
    others += [file for file in files if _SECRET_FILE.fullmatch(file.name)]
    if not others:
        return []

    pages = read_source(*(file for file in files if file.suffix in (".html", ".htm", ".css", ".js", ".mjs")))
    linked = {PurePosixPath(unquote(link)).name for link in _LINK.findall(pages)}
    return [file for file in others if file.name not in linked]


def _list_served_files(directory: Path, site: Path) -> list[Path]:
    # As in `up`, what Git ignores is left out of the project's own directory, but not of a build's output.
    try:
        entries = select_files(site, include=[] if site == directory else ["."]).entries
    except BadRequestError as error:
        raise ValueError(str(error)) from None

    # Hidden files are never served, and those in `.well-known` are public by definition.
    return [site / entry.path for entry in entries if entry.is_file and "/." not in f"/{entry.path}"]
