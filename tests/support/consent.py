"""The rows of the matrix of consent: one change for each way in which a site can lose something."""

from typing import NamedTuple

SHOP = '[service.shop]\nimage = "shop:1"\nbake = 0\n'
ONE = SHOP + "replicas = 1\n"
TWO = SHOP + "replicas = 2\n"
WORKER = 'web = true\nprocess.mail = { command = "work" }\n'
CRON = 'cron.nightly = { schedule = "@daily", command = "1" }\n'
ALLOW = 'allow = "10.0.0.0/8"\n'
VARIABLE = 'env = { DEBUG = "1" }\n'
VOLUME = 'volume = "rows:/data"\n'
BLOG = '[service.blog]\nimage = "blog:1"\nhost = "blog"\nreplicas = 1\n'
ADMIN = f'[service.admin]\nimage = "admin:1"\npath = "/admin"\nreplicas = 1\n{ALLOW}'
PUBLIC = "public = true"
DISPOSABLE = 'disposable = ["/data/"]'

ROLLBACKS = {
    "rollback": ("POST", "rollback", {}),
    "rollback of one service": ("DELETE", "deploy", None),
    "deploy of an earlier version": ("POST", "deploy", {"version": 1}),
}
COMMANDS = {
    **ROLLBACKS,
    "deploy": ("POST", "deploy", {"env": {"A": "1"}}),
    "scale": ("POST", "processes/web/scale", {"replicas": 1}),
    "scale of workers": ("POST", "processes/mail/scale", {"replicas": 0}),
    "restart": ("POST", "replicas/shop-1/restart", None),
    "removal by count": ("POST", "replicas/remove", {"n": 1}),
    "removal by name": ("POST", "replicas/remove", {"hostnames": ["shop-1"]}),
}


class Case(NamedTuple):
    """An edit with a cost for the service `shop`.

    Args:
        ways: What can have this cost, besides an edited file. A rollback does so by returning to `after`.
        key: The line that allows the edit where nobody can be asked, if there is one.
        has_data: Whether the containers have written data to `/data`.
    """

    cost: str
    before: str
    after: str
    ways: tuple[str, ...]
    key: str = ""
    has_data: bool = False


CASES = {
    "written files": Case(
        "data", TWO + WORKER, TWO + WORKER + VARIABLE, (*COMMANDS, "Compose"), DISPOSABLE, True
    ),
    "fewer replicas": Case("data", TWO, ONE, ("Compose",), DISPOSABLE, True),
    "a second replica": Case("data", ONE, TWO, (), DISPOSABLE, True),
    "a removed service": Case("data", ONE + BLOG, BLOG, ("rollback", "Compose"), has_data=True),
    "a volume": Case("data", ONE + VOLUME, ONE, (*ROLLBACKS, "Compose"), 'disposable = ["/data"]'),
    "a cron table": Case("web_process", ONE, ONE + CRON, (*ROLLBACKS,), "web = false"),
    "a command": Case(
        "web_process", f'{ONE}command = "serve"\n{CRON}', ONE + CRON, (*ROLLBACKS,), "web = false"
    ),
    "a control": Case("access", ONE + ALLOW, ONE, ("Compose",), PUBLIC),
    "an allow for everybody": Case("access", ONE + ALLOW, ONE + 'allow = "0.0.0.0/0"\n', (), PUBLIC),
    "a private path": Case(
        "access", ONE + 'private = ["/a", "/b"]\n', ONE + 'private = "/a"\n', ("Compose",), PUBLIC
    ),
    "a protected service": Case("access", ONE + ADMIN, ONE, ("rollback",), PUBLIC),
}
