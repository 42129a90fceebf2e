"""The pinned version of Ace, the code editor of the web page.

Ace ships prebuilt files, so it can be downloaded as Pyodide is. CodeMirror 6 would need a bundler.
"""

from analysis.simulation.page.downloads import NpmPackage

ACE = NpmPackage(
    name="ace-builds",
    version="1.45.2",
    sha512=(
        "6b42000da1131819c15b9088927894267ec5f8dc93b8758aaa5bf503c15768c9"
        "857e526c3069d4dd3ce48b2b25227a88677a1d7dc54a39d5c118828179fcc50c"
    ),
    files={
        "LICENSE": "850f545c5254e8c08204edb2a6d50bbb72727c38a82982c17a84bebf6064cdf8",
        "src-min/ace.js": "69007cb0eb642e9d3f85c12d74af2fd419dd877f47e0732993bca8efa22e780c",
        "src-min/mode-python.js": "b5433747ea81c286c7dc8eded3089f2edee8f5ea84c5328f95cd17594775b406",
        "src-min/ext-searchbox.js": "017691c68c398a6f8a41d31a271d6e6a6419dd259b8f4d547816518de2dc58d0",
    },
)
