"""What a file's name says about it: its media type, and whether the name contains a hash of the contents."""

import re
from typing import Final

_TEXT_TYPES: Final = {
    "text/html": "html htm",
    "text/css": "css",
    "text/javascript": "js mjs cjs",
    "text/plain": "txt log",
    "text/markdown": "md",
    "text/csv": "csv",
    "text/calendar": "ics",
    "text/vcard": "vcf",
    "text/vtt": "vtt",
}
_OTHER_TYPES: Final = {
    "application/atom+xml": "atom",
    "application/epub+zip": "epub",
    "application/geo+json": "geojson",
    "application/gzip": "gz tgz",
    "application/json": "json map apple-app-site-association",
    "application/ld+json": "jsonld",
    "application/manifest+json": "webmanifest",
    "application/pdf": "pdf",
    "application/rss+xml": "rss",
    "application/vnd.android.package-archive": "apk",
    "application/vnd.apple.mpegurl": "m3u8",
    "application/dash+xml": "mpd",
    "application/vnd.ms-fontobject": "eot",
    "application/vnd.openxmlformats-officedocument.presentationml.presentation": "pptx",
    "application/vnd.openxmlformats-officedocument.spreadsheetml.sheet": "xlsx",
    "application/vnd.openxmlformats-officedocument.wordprocessingml.document": "docx",
    "application/wasm": "wasm",
    "application/x-tar": "tar",
    "application/xhtml+xml": "xhtml",
    "application/xml": "xml xsl xsd",
    "application/yaml": "yaml yml",
    "application/zip": "zip",
    "application/zstd": "zst",
    "audio/aac": "aac",
    "audio/flac": "flac",
    "audio/mp4": "m4a",
    "audio/mpeg": "mp3",
    "audio/ogg": "ogg oga opus",
    "audio/wav": "wav",
    "font/otf": "otf",
    "font/ttf": "ttf",
    "font/woff": "woff",
    "font/woff2": "woff2",
    "image/apng": "apng",
    "image/avif": "avif",
    "image/bmp": "bmp",
    "image/gif": "gif",
    "image/heic": "heic",
    "image/jpeg": "jpg jpeg",
    "image/jxl": "jxl",
    "image/png": "png",
    "image/svg+xml": "svg svgz",
    "image/tiff": "tif tiff",
    "image/webp": "webp",
    "image/x-icon": "ico",
    "model/gltf+json": "gltf",
    "model/gltf-binary": "glb",
    "model/vnd.usdz+zip": "usdz",
    "video/mp2t": "ts",
    "video/mp4": "mp4 m4v m4s",
    "video/ogg": "ogv",
    "video/quicktime": "mov",
    "video/webm": "webm",
}
_MEDIA_TYPES: Final = {
    extension.encode(): f"{media_type}{charset}".encode()
    for table, charset in ((_TEXT_TYPES, "; charset=utf-8"), (_OTHER_TYPES, ""))
    for media_type, extensions in table.items()
    for extension in extensions.split()
}
"""Media types by extension. `mimetypes` is not used, because its results depend on the machine."""

_LINKED_BROTLI_FILES: Final = (b".js.br", b".mjs.br", b".css.br", b".wasm.br", b".data.br")
"""Pages link directly to such files, as Unity's do, and rely on the browser to decompress them. Other
compressed files are downloads, which must arrive as they are.
"""

_CODE_EXTENSIONS: Final = frozenset(b"js mjs cjs css map wasm".split())
_MEDIA_EXTENSIONS: Final = frozenset(b"avif gif ico jpeg jpg png svg webp eot otf ttf woff woff2".split())
"""Bundlers also hash images and fonts, but people name most of them, so they need more evidence than code."""

_find_hex_parts: Final = re.compile(rb"(?<![^-._])[0-9a-f]{8,}(?=[-._])").finditer
_find_hex_runs: Final = re.compile(rb"\d+|[a-f]+").findall
_find_uuid: Final = re.compile(rb"[0-9a-f]{8}(?:[-_][0-9a-f]{4}){3}[-_][0-9a-f]{12}").search
_find_short_hash: Final = re.compile(rb"[^-.][-.](?=[^.]*[A-Z])([\w-]{8})(?:\.[a-z][a-z0-9]*)+\Z").search
_find_pieces: Final = re.compile(rb"[A-Z]?[a-z]+|[A-Z]+(?![a-z])|\d+").findall
"""Splits a name as a reader would, into words, abbreviations and numbers. A hash falls into many pieces."""
_is_words: Final = re.compile(rb"(?>[A-Z]?[a-z]{2,}+|[-_])*+(?:[A-Z]++)?\d*+").fullmatch


def find_media_type(extension: bytes) -> bytes:
    """Return the `Content-Type` for a lowercase extension without its dot, or empty bytes if unknown."""
    return _MEDIA_TYPES.get(extension, b"")


def get_media_type(name: bytes, *, has_own_charset: bool = False) -> bytes:
    """Return the `Content-Type` for a file name without a directory.

    Args:
        has_own_charset: The file declares its charset, which one in the header would override.
    """
    name = name.lower()
    if name.endswith(_LINKED_BROTLI_FILES):
        name = name.removesuffix(b".br")
    media_type = _MEDIA_TYPES.get(name.rpartition(b".")[2], b"application/octet-stream")
    return media_type.partition(b";")[0] if has_own_charset else media_type


def get_content_coding(name: bytes) -> bytes:
    """Return the `Content-Encoding` that a file always has, or empty bytes if it has none."""
    name = name.lower()
    if name.endswith(_LINKED_BROTLI_FILES):
        return b"br"
    return b"gzip" if name.endswith(b".svgz") else b""


def has_content_hash(name: bytes) -> bool:
    """Return whether a file name without a directory plainly contains a hash.

    Whatever a person could have chosen does not count, such as `IMG_1234.jpg` or `Inter-SemiBold.woff2`. A
    missed hash costs a revalidation, whereas a false one leaves browsers with a stale file for a year.
    """
    extension = name.rpartition(b".")[2]
    return _has_hex_hash(name, extension) or _has_short_hash(name, extension)


def _has_hex_hash(name: bytes, extension: bytes) -> bool:
    """Recognize the 8 to 64 hexadecimal digits of webpack, Next.js, Django and Rails."""
    if _find_uuid(name):  # It identifies a thing, such as a user's picture, and not its contents.
        return False
    is_code = extension in _CODE_EXTENSIONS
    min_digits = 8 if is_code or extension in _MEDIA_EXTENSIONS else 12
    # Words and dates, such as `facade01` and `01dec2024`, rarely alternate between letters and digits.
    min_runs = 3 if is_code else 4
    for part in _find_hex_parts(name):
        is_long_enough = len(part[0]) >= (min_digits if part.start() else 16)
        if is_long_enough and len(_find_hex_runs(part[0])) >= min_runs:
            return True
    return False


def _has_short_hash(name: bytes, extension: bytes) -> bool:
    """Recognize the eight characters that Vite, Rollup and esbuild put between the name and the extension."""
    found = _find_short_hash(name)
    if found is None or _is_words(found[1]):
        return False
    pieces = len(_find_pieces(found[1]))
    if extension in _CODE_EXTENSIONS:
        return pieces >= 4
    # Product numbers, such as `QE55Q80T`, have no lowercase letters.
    return extension in _MEDIA_EXTENSIONS and pieces >= 5 and not found[1].isupper()
