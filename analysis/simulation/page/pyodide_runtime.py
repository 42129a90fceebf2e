"""The pinned version of Pyodide, which runs Python in the browser."""

from pathlib import Path

from analysis.simulation.page.downloads import NpmPackage, unpack_package

PYODIDE_VERSION = "314.0.8"
PYODIDE_SHA512 = (
    "ef85aad645ce0be08213301fc6e4403bbd359c070230b8dff0daf0bd6a6ef12e"
    "35755317c1798b434e5d601f85e1ee3a01d9c6a34a2aed81d2554a47b286ab2d"
)
PYODIDE_FILES = {
    "pyodide.mjs": "1bb8cc14f9405aaa7cd4e00c12edd0a8539de9cc026618d6ee5a9663f367dc70",
    "pyodide.asm.mjs": "22514b8be6980e28a02c8b1d6387ce8dfe666fc4edf8d547cff5dce29ff4d972",
    "pyodide.asm.wasm": "e14d49ceca9b4a0e274ea918f3a898de2d3880b6e5573a6cfe1a2267ecc70329",
    "python_stdlib.zip": "2bd3394a145bfbbe5bbc9d9d6ab9136abbb986c6fef6c142b3a2962227aa5c28",
    "pyodide-lock.json": "5dc2fc119108bc148c7457dc86e7675b5c87e1cafd420b9c34c1eaef7b36c010",
}
"""The files that the web page needs, each with its SHA-256 checksum."""


def unpack_pyodide(folder: Path) -> None:
    """Put the Pyodide files into a directory, and download them first unless they are cached.

    Raises:
        PackageUnavailableError: The files could not be obtained.
    """
    unpack_package(NpmPackage("pyodide", PYODIDE_VERSION, PYODIDE_SHA512, PYODIDE_FILES), folder)
