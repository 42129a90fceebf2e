"""The examples of the middleware guide, and Django's admin behind basic authentication."""

import gzip
import json
import re
import shutil
import subprocess
import tomllib
from http.cookies import SimpleCookie
from itertools import chain
from pathlib import Path

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.replicas.shop import PROSE
from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, free_port, replica_command
from tests.support.middleware_rig import ANN_CREDENTIALS, ANN_ENTRY
from tests.support.readme import find_examples


def test_sites_of_the_guide(tmp_path: Path) -> None:
    plain = free_port()
    server = f'tls-local = true\nhttp-port = {plain}\nadmin-listen = "127.0.0.1:{free_port()}"\n'
    services = "".join(find_examples("toml", "docs/guides/middleware.md")[:4])
    program = f"command = {json.dumps(replica_command('shop'))}\ncompress = true"
    text = server + services.replace('build = "."', program)
    (tmp_path / "lb.toml").write_text(text)
    (tmp_path / ".htpasswd").write_text(ANN_ENTRY)
    (tmp_path / "public").mkdir()
    (tmp_path / "public" / "index.html").write_bytes(PROSE[:5000])
    lb = LoadBalancer("--config", "lb.toml", replicas=None)
    lb.wrap("env", "--chdir", str(tmp_path))

    def curl(url: str, *options: str) -> tuple[str, bytes]:
        ports = (f"--connect-to :{one}:127.0.0.1:{to}".split() for one, to in ((80, plain), (443, lb.port)))
        summary = "%{stderr}%{http_code} %{url_effective} %header{content-encoding}"
        command = ["curl", "-skL", "-HAccept-Encoding: gzip", "-w", summary, *options, *chain(*ports)]
        result = subprocess.run([*command, url], capture_output=True, timeout=WAIT_TIMEOUT)
        return result.stderr.decode().strip(), result.stdout

    with lb:
        for service, table in tomllib.loads(text)["service"].items():
            if "command" in table:
                lb.wait_for(LogCode.REPLICA_UP, service=service)
        summary, body = curl("http://www.example.com/?a=1")
        assert (summary, gzip.decompress(body)) == ("200 https://example.com/?a=1 gzip", PROSE[:5000])
        preview = "https://preview.example.com/text/900"
        assert curl(preview)[0] == f"401 {preview}"
        assert curl(preview, "-uann:sesame")[0] == f"200 {preview} gzip"
        assert curl("https://office.example.com/")[0].startswith("403")
        assert curl("https://preview.example.com/rep")[0].startswith("404")


@pytest.mark.long
@pytest.mark.skipif(
    not (shutil.which("django-admin") and shutil.which("gunicorn")), reason="needs Django, gunicorn"
)
def test_django_admin_behind_basic_auth(tmp_path: Path) -> None:
    subprocess.run(["django-admin", "startproject", "shop", tmp_path], check=True)
    manage = ["env", f"PYTHONPATH={tmp_path}", "DJANGO_SUPERUSER_PASSWORD=inner", "django-admin"]
    for command in ("migrate", "createsuperuser --noinput --username boss --email a@b.example"):
        subprocess.run([*manage, *command.split(), "--settings", "shop.settings"], check=True)
    server = f"gunicorn --bind 127.0.0.1:$PORT --chdir {tmp_path} shop.wsgi"
    options = ("--command", server, "--basic-auth", ANN_ENTRY, "--compress")
    with LoadBalancer(*options, replicas=2) as lb:
        assert lb.call("GET", "/admin/").status == 401
        headers = {
            **ANN_CREDENTIALS,
            "Accept-Encoding": "gzip",
            "Content-Type": "application/x-www-form-urlencoded",
        }
        form = lb.call("GET", "/admin/login/", None, headers)
        (token,) = re.findall(rb'csrfmiddlewaretoken" value="(\w+)', gzip.decompress(form.body))
        headers["Cookie"] = form.headers["Set-Cookie"].partition(";")[0]
        fields = b"username=boss&password=inner&next=/admin/&csrfmiddlewaretoken=" + token
        signed_in = lb.call("POST", "/admin/login/", fields, headers)
        assert signed_in.status == 302
        session = SimpleCookie("\n".join(signed_in.headers.get_all("Set-Cookie", [])))["sessionid"].value
        headers["Cookie"] = f"sessionid={session}"
        assert b"Site administration" in gzip.decompress(lb.call("GET", "/admin/", None, headers).body)
        assert lb.call("GET", "/admin/", None, {"Cookie": headers["Cookie"]}).status == 401
