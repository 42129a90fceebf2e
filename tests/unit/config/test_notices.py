"""Valid settings that do not do what they seem to, and similar ones that do."""

import tomllib

import pytest

from loadbalancer.config.loader.option_origins import SettingsError
from loadbalancer.config.loader.project_tables import ProjectRequest, load_project
from loadbalancer.config.loader.sources import load_configuration
from loadbalancer.config.options.global_options import GlobalOptions
from loadbalancer.util.time_slicing import run_in_steps

SERVICE = 'backend = "docker"\n[service.shop]\n'

SUSPECT = """
allow = "0.0.0.0"
allow = "10.0.0.0"
request-header = 'X-User: ""'
request-header = "X-Key: hunter2 {env.KEY}"
request-header = "X-User: $user"
env = ["KEY:hunter2"]
path = "/v1/:rest"
host = "_"
strip-path = true
static = "/files*=public"
heartbeat-path = "/health/{id}"
disposable = "cache/ tmp/"
disposable = "cache.db tmp/"
disposable = "!cache/"
response-header = "Link: <https://example.com$request_uri>"
response-header = "-Server:"
response-header = "+Vary: Origin"
response-header = "Server: off"
response-header = "frameDeny: true"
response-header = "X-Frame-Options: DENY always"
response-header = 'X-Frame-Options: "DENY"'
response-header = "X-A: 1, X-B: 2"
response-header = "Access-Control-Allow-Origin: *.example.com"
response-header = "Access-Control-Allow-Origin: https://a.example, https://b.example"
response-header = "Access-Control-Allow-Origin: https://a.example/"
response-header = "Expires: 1y"
response-header = "Expires: max"
response-header = "Strict-Transport-Security: 31536000"
asset-path = "/rails/public/assets" | static = "./public/"
env.secret = "RAILS_MASTER_KEY"
process.a.stop-timeout = true | process.a.command = "app"
env.URL = "db://hunter2:$PASSWORD@db"
env.max-replicas = 2
label.team = "${TEAM}"
drain-timeout = 30000
connect-timeout = 250
load-factor = 150
sticky = "off"
sticky = "ip_hash"
sticky = "connect.sid"
upstream-host = "Preserve" | upstream = "http://app"
check-paths = "/cart" | upstream = "http://app"
hash-on = "path" | policy = "random"
load-factor = 2 | policy = "random"
scale-window = 300
skip-auth-preflight = true
hsts = 300
"""

AS_INTENDED = """
private = ["/a/*", "/*.sql", "/.env", "/.env.*", "/jobs:purge", "/odata/$metadata"]
private = ["/__debug__", "/**/.*", "/**/.ht*", "/files/*.*", "/c++/**"]
label = "caddy.basicauth.bob=hunter2" | allow = "10.0.0.0/8"
env.LB_ADMIN_TOKEN = "hunter2"
path = "/api" | strip-path = true | private = "/admin"
path = ["/api/v1", "/b"] | private = ["/API", "/a*/v1/c", "/b/c", "/*.sql", "/**/.git"]
path = ["/api", "/"] | private = "/admin"
allow = ["10.0.0.0/8", "10.0.0.1"]
forward-auth-header = ["Remote-User", "X-Auth-*"] | forward-auth = "http://auth"
request-header = "X-Key: pa$word"
response-header = ['ETag: "a"', "allow: GET, POST", 'NEL: {"report_to": "a"}', "X-DNS-Prefetch-Control: off"]
response-header = "Content-Security-Policy: default-src 'self'; img-src data: https:, frame-src *;"
command = "app --port ${PORT} '$LITERAL' --listen=*:80"
command = 'bash -e -c "app $DATA"'
env = { port = 1, PRIVATE = "1", log_level = "info", FORMAT = "{time}", HASH = "$2y$10$ABC" }
env = { secret = "HUNTER2", SECRET = "A_B" }
env = ["Logging:Level=Debug", "HOME"]
label = ["traefik.http.routers.basicauth.rule=Host(`a`)", "com.example.basicauth=yes"]
response-header = ["Access-Control-Allow-Origin: *", "Expires: 0", "Strict-Transport-Security:"]
response-header = ["Access-Control-Allow-Origin: http://[::1]:3000", "Expires: Thu, 01 Jan 1970 00:00:01 GMT"]
response-header = "Strict-Transport-Security: includeSubDomains; Max-Age=300"
static = ["public", "/static=static", "/app=app"] | asset-path = ["/assets", "/static/js", "/publications"]
log-opt.tag = "{{.Name}}"
disposable = ["User Files/", "user uploads/", "*.csv"]
response-timeout = 18000 | heartbeat-interval = 300 | compress = true
upstream-host = "preserve" | upstream = "http://app" | check-paths = "off"
scale-window = 300 | target-concurrency = 0
hash-on = "path" | load-factor = 2 | sticky = "lb"
"""


def load(text, environ=None):
    configuration = load_configuration(
        {}, None, environ or {}, table=tomllib.loads(text.replace(" | ", "\n"))
    )
    assert not configuration.warnings
    configuration.reject_warnings()
    assert "hunter2" not in str(configuration.notices)
    return configuration


@pytest.mark.parametrize("line", SUSPECT.strip().splitlines())
def test_a_suspect_value_gets_one_notice_with_its_key_and_place(line):
    (notice,) = load(SERVICE + line).notices

    key, place, _ = notice.partition(" in [service.shop]")
    assert place
    assert line.startswith(key)


@pytest.mark.parametrize("line", AS_INTENDED.strip().splitlines())
def test_a_value_that_works_gets_none(line):
    assert load(SERVICE + line).notices == ()


@pytest.mark.parametrize(
    "line",
    [
        "trace-sample = 0.1",
        "acme-dns-timeout = 600",
        "max-body = 10",
        'access-log-format = "json"',
        'access-log-file = "stdout"',
        'access-log-file = "access.log main"',
        'webhook = "http://hooks/hunter2/${KEY}"',
    ],
)
def test_a_global_key_is_reported_once_for_all_services(line):
    (notice,) = load(f"{line}\n{SERVICE}").notices
    assert notice.startswith(line.split()[0])


@pytest.mark.parametrize("variable", ["LB_ADMIN_TOKEN_FILE", "LB_REPLCIAS", "LB_PERSIST"])
def test_a_variable_without_effect(variable):
    (notice,) = load(SERVICE, {variable: "hunter2"}).notices
    assert notice.startswith(variable)


@pytest.mark.parametrize(
    ("line", "environ", "advice"),
    [
        ('request-header = "X-Real-IP: $remote_addr"', {}, "set for you"),
        ('request-header = "X-Client-IP: $remote_addr"', {}, "X-Forwarded-For"),
        ("""request-header = 'Accept-Encoding: ""'""", {}, "quotes"),
        ('allow = "0.0.0.0"', {}, "10.0.0.0/8"),
        ('response-header = "+Vary: Origin"', {}, '"Vary: '),
        ('static = "/app=public" | asset-path = "/rails/public/assets"', {}, "write /app/assets"),
        ("", {"LB_ADMINTOKEN": "a"}, "LB_ADMIN_TOKEN"),
    ],
)
def test_the_advice_fits_the_mistake(line, environ, advice):
    assert advice in load(SERVICE + line, environ).notices[0]


@pytest.mark.parametrize("entry", ["PASSWORD: hunter2", "PASSWORD hunter2==", " PASSWORD = hunter2"])
def test_a_refused_variable_is_named_without_its_value(entry):
    with pytest.raises(SettingsError, match="PASSWORD") as raised:
        load(f'{SERVICE}env = ["{entry}"]')

    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize("static", ['["build", "/docs=static"]', '"static/js"'])
def test_an_asset_path_below_the_root_directory_gets_no_notice(static):
    assert not load(f'{SERVICE}static = {static} | asset-path = "/static/js"').notices


@pytest.mark.parametrize("value", ["*.sql", r"/\.ht", "/a /b"])
def test_a_refused_private_path_shows_a_pattern_and_a_list(value):
    with pytest.raises(SettingsError, match=r'/\*\.sql.*\["/a", "/b"\]'):
        load(f"{SERVICE}path = '/api' | private = '{value}'")


@pytest.mark.parametrize("value", ["5", "[5]", "{a = 1}", "true"])
def test_a_private_path_of_another_type_is_refused(value):
    with pytest.raises(SettingsError, match="private"):
        load(f"{SERVICE}path = '/api' | private = {value}")


async def test_the_server_leaves_a_projects_variables_alone():
    """They may come from a file. A null, as YAML allows it, is no value either."""
    options = {"command": "app", "env": ["URL=${A}"], "bake": None}
    request = ProjectRequest.model_validate({"services": {"shop": {"options": options}}})
    assert not (await run_in_steps(load_project(request, GlobalOptions()))).notices


def test_variables_that_are_as_intended():
    environ = {"DB_PORT": "1", "LB_TOKEN": "", "LB_PORT_80_TCP": "a", "LB_REPLICAS": "", "LB_ALLOW": ""}
    environ |= {"LB_ADMIN_TOKEN": "", "LB_SKIP_AUTH_PREFLIGHT": ""}
    assert load('allow = "10.0.0.1"', environ).notices == ()


@pytest.mark.parametrize(
    ("token", "is_guessable"),
    [
        ("${SHOP_ADMIN_TOKEN}", True),
        ("{$SHOP_ADMIN_TOKEN}", True),
        ("/run/secrets/admin", True),
        ("SECRET", True),
        (tomllib.loads(GlobalOptions.model_fields["admin_token"].examples[0])["admin-token"], True),
        ("$k3Jx9${a}Qm2Zp8Lw4", False),
    ],
)
def test_a_placeholder_as_the_admin_token_counts_as_none(token, is_guessable):
    configuration = load("", {"LB_ADMIN_TOKEN": token})

    assert (configuration.settings.given_admin_token is None) is bool(configuration.notices) is is_guessable
    assert token not in str(configuration.notices)
