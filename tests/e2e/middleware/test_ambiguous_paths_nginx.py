"""No spelling of a path gets past an access control, with nginx as the replica."""

import shutil
from pathlib import Path

import pytest

from tests.support.middleware_rig import MultiServiceLoadBalancer
from tests.support.path_spellings import check_no_spelling_leaks, site_services, write_site

pytestmark = pytest.mark.skipif(shutil.which("nginx") is None, reason="nginx is not installed")

# A single process keeps the user of the test, who alone can read the temporary folder.
LAUNCHER = """
cat > {home}/$PORT.conf <<END
daemon off; master_process off; pid {home}/$PORT.pid; error_log /dev/null;
events {{ }}
http {{
  access_log off; client_body_temp_path {home}/tmp; proxy_temp_path {home}/tmp; fastcgi_temp_path {home}/tmp;
  uwsgi_temp_path {home}/tmp; scgi_temp_path {home}/tmp;
  server {{ listen 127.0.0.1:$PORT; root {root}; }}
}}
END
exec nginx -e /dev/null -c {home}/$PORT.conf
"""


def test_no_path_spelling_bypasses_auth(tmp_path: Path) -> None:
    (tmp_path / "nginx.sh").write_text(LAUNCHER.format(home=tmp_path, root=write_site(tmp_path)))
    with MultiServiceLoadBalancer(tmp_path, site_services(f"sh {tmp_path}/nginx.sh")) as lb:
        check_no_spelling_leaks(lb, seed=3)
