"""The simulator's web page: an algorithm editor with an interactive view of the running simulation.

`site` builds a static site that runs Python in the browser (`pyodide_runtime`) and has an editor
(`ace_editor`), both of which `downloads` obtains. Each web worker hosts one simulation (`player`),
which the user can change and rewind (`live_run`, `manual_client`), and whose `output` the page shows.
Replays use the same static files.
"""
