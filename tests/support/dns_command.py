"""An `--acme-dns-command` for Pebble's DNS server: `dns_command.py FOLDER PORT ACTION NAME VALUE`.

It appends each call to `FOLDER/calls`. If the file `FOLDER/ACTION` exists, it names a fault of that action:
`skip` succeeds without changing the record, `fail` prints a secret and fails, and `hang` waits to be killed.
Like some DNS providers, it keeps only one value for each name.
"""

import http.client
import json
import sys
import time
from contextlib import closing
from pathlib import Path

SECRET = "token-of-the-dns-provider"


def post(port: str, path: str, **body: str) -> None:
    with closing(http.client.HTTPConnection("127.0.0.1", int(port))) as connection:
        connection.request("POST", path, json.dumps(body))
        assert connection.getresponse().status == 200


def main(folder: str, port: str, action: str, name: str, value: str) -> None:
    fault_file = Path(folder, action)
    fault = fault_file.read_text() if fault_file.exists() else ""
    with Path(folder, "calls").open("a") as calls:
        calls.write(f"{action} {name} {value}\n")
    if fault == "fail":
        sys.exit(f"403 for {SECRET}")
    if fault == "hang":
        time.sleep(600)
    if fault != "skip":
        post(port, "/clear-txt", host=name)
        if action == "present":
            post(port, "/set-txt", host=name, value=value)


if __name__ == "__main__":
    main(*sys.argv[1:])
