"""Validation, authentication and cross-site protection of `/lb/deploy`."""

import pytest
from pydantic import SecretStr

from loadbalancer.api.error_codes import ERROR_CODE_HEADER, ErrorCode
from loadbalancer.errors import BadRequestError
from loadbalancer.platform.deploy.request import DeploymentRequest
from loadbalancer.platform.endpoints.deployments import parse_deploy_request
from loadbalancer.telemetry.event_stream import EventStream
from loadbalancer.telemetry.metrics import ServiceMetrics
from tests.support.admin.rig import create_admin
from tests.support.assertions import assert_mentions, expect_error
from tests.support.fleet.fakes import FakeBackend, make_service


@pytest.mark.parametrize(
    ("body", "asked"),
    [
        ("", DeploymentRequest()),
        ("{}", DeploymentRequest()),
        ('{"image": null, "bake": 0}', DeploymentRequest(bake=0)),
        (
            '{"image": "shop:2", "batch": 3, "canary": 50}',
            DeploymentRequest(image="shop:2", batch=3, canary=50),
        ),
        ('{"command": "serve \'a b\'", "bake": 1.5}', DeploymentRequest(command="serve 'a b'", bake=1.5)),
        ('{"start_timeout": 90}', DeploymentRequest(start_timeout=90)),
        ('{"env": {"A": "1=2", "B": null}}', DeploymentRequest(env={"A": "1=2", "B": None})),
        ('{"env": ["A=1=2", "B="]}', DeploymentRequest(env={"A": "1=2", "B": ""})),
    ],
)
def test_all_fields_are_optional(body: str, asked: DeploymentRequest) -> None:
    assert parse_deploy_request(body.encode()) == asked


@pytest.mark.parametrize(
    ("body", "code", "values"),
    [
        ("[]", ErrorCode.INVALID_BODY, []),
        ("x", ErrorCode.INVALID_JSON, []),
        (
            '{"imag": "x", "batch": 0}',
            ErrorCode.UNKNOWN_OPTION,
            ["imag", "image", "start_timeout", "folder"],
        ),
        (
            '{"image": ""}',
            ErrorCode.INVALID_PARAMETER,
            ["image"],
        ),
        (
            '{"image": "a b"}',
            ErrorCode.INVALID_PARAMETER,
            ["image"],
        ),
        ('{"image": 3}', ErrorCode.INVALID_PARAMETER, ["image", "3"]),
        ('{"command": " "}', ErrorCode.INVALID_PARAMETER, ["command"]),
        ('{"command": "\\"a"}', ErrorCode.INVALID_PARAMETER, ["command"]),
        ('{"batch": 0}', ErrorCode.INVALID_PARAMETER, ["batch", "1000"]),
        ('{"batch": 1.5}', ErrorCode.INVALID_PARAMETER, ["batch", "1000"]),
        ('{"canary": true}', ErrorCode.INVALID_PARAMETER, ["canary", "100"]),
        ('{"canary": 101}', ErrorCode.INVALID_PARAMETER, ["canary", "100"]),
        ('{"start_timeout": 0}', ErrorCode.INVALID_PARAMETER, ["start_timeout", "86400"]),
        ('{"bake": "5"}', ErrorCode.INVALID_PARAMETER, ["bake", "86400"]),
        ('{"bake": NaN}', ErrorCode.INVALID_PARAMETER, ["bake", "86400"]),
        ('{"bake": -1}', ErrorCode.INVALID_PARAMETER, ["bake", "86400"]),
        ('{"env": ["A"]}', ErrorCode.INVALID_PARAMETER, ["env", "NAME=VALUE"]),
        ('{"env": "A=1"}', ErrorCode.INVALID_PARAMETER, ["env", "NAME=VALUE"]),
        ('{"env": {"A": 1}}', ErrorCode.INVALID_VARIABLE_VALUE, ["env", "A"]),
        ('{"env": {"LB_ALLOW": "::1"}}', ErrorCode.RESERVED_VARIABLE, ["LB_ALLOW", "allow", "env-file"]),
        ('{"env": {"PORT": "1"}}', ErrorCode.RESERVED_VARIABLE, ["env", "PORT"]),
        ('{"env": {"KEY: 1": null}}', ErrorCode.INVALID_VARIABLE_NAME, ["'KEY'", "NAME=VALUE"]),
        ('{"env": {"": "1"}}', ErrorCode.EMPTY_VARIABLE_NAME, ["env"]),
        *(
            (body, ErrorCode.INVALID_VARIABLE_NAME, ["env", "UTF-8"])
            for body in (
                r'{"env": {"\ud800": 1}}',
                r'{"env": {"\udfff": "x"}}',
                r'{"env": ["A\ud800=1"]}',
                r'{"env": {"A\u0000": "1"}}',
                r'{"env": {"A B": null}}',
                r'{"env": ["A\n=1"]}',
            )
        ),
        (r'{"env": {"A": "\ud800"}}', ErrorCode.INVALID_VARIABLE_VALUE, ["env", "A"]),
        (r'{"env": ["A=x\udc00"]}', ErrorCode.INVALID_VARIABLE_VALUE, ["env", "A"]),
        (r'{"command": "serve \ud800"}', ErrorCode.INVALID_PARAMETER, ["command", "UTF-8"]),
        (r'{"command": "serve \u0000"}', ErrorCode.INVALID_PARAMETER, ["command", "NUL"]),
        (
            r'{"image": "shop:\ud800"}',
            ErrorCode.INVALID_PARAMETER,
            ["image"],
        ),
        (r'{"\ud800": 1}', ErrorCode.INVALID_PARAMETER, ["\ud800"]),
        ('{"batch": 1, "batch": 2}', ErrorCode.DUPLICATE_PARAMETER, ["batch"]),
    ],
)
def test_rejects_invalid_request(body: str, code: ErrorCode, values: list[str]) -> None:
    with expect_error(BadRequestError, code, *values):
        parse_deploy_request(body.encode())


def test_errors_do_not_leak_secrets() -> None:
    for body in ('{"env": {"A": ["hunter2"]}}', '{"env": ["hunter2"]}', '{"env": {"A": "hunter2\\u0000"}}'):
        with pytest.raises(BadRequestError) as caught:
            parse_deploy_request(body.encode())
        assert "hunter2" not in str(caught.value)


async def test_requires_token_and_same_origin() -> None:
    service = make_service(FakeBackend())[0]
    client = create_admin(service, ServiceMetrics(), EventStream(), SecretStr("s3cret")).test_client()
    for method in ("GET", "POST", "DELETE"):
        ask = {"GET": client.get, "POST": client.post, "DELETE": client.delete}[method]
        assert (await ask("/lb/deploy")).status_code == 401
    headers = {"Authorization": "Bearer s3cret"}
    assert (await client.get("/lb/deploy", headers=headers)).status_code == 200
    for method in ("POST", "DELETE"):
        foreign = {**headers, "Sec-Fetch-Site": "cross-site"}
        response = await (client.post if method == "POST" else client.delete)("/lb/deploy", headers=foreign)
        assert response.status_code == 403
    response = await client.delete("/lb/deploy", headers=headers)
    assert response.status_code == 400
    assert response.headers[ERROR_CODE_HEADER] == ErrorCode.NO_PREVIOUS_VERSION


async def test_openapi_uses_wire_field_names() -> None:
    app = create_admin(make_service(FakeBackend())[0], ServiceMetrics(), EventStream(), None)
    document = await (await app.test_client().get("/lb/openapi.json")).get_json()
    assert set(document["paths"]["/lb/deploy"]) == {"get", "post", "delete"}
    fields = document["components"]["schemas"]["DeploymentSchema"]["properties"]
    assert set(fields) == {
        "outcome",
        "waiting",
        "waits_for_others",
        "waits_for_websockets",
        "dependents",
        "saving",
        "save_error",
        "baked",
        "evidence",
        "keeps_replicas",
        "lacks_route",
        "is_external",
        "failure",
        "problem",
        "checks",
        "jobs",
        "note",
        "id",
        "state",
        "from",
        "to",
        "replaced",
        "total",
        "reason",
        "cause",
        "since",
        "before",
    }


async def test_rejects_invalid_rollback_version() -> None:
    client = create_admin(make_service(FakeBackend())[0], ServiceMetrics(), EventStream(), None).test_client()
    for body, code, value in [
        ({"version": 7}, ErrorCode.UNKNOWN_VERSION, "7"),
        ({"version": 7, "image": "shop:1"}, ErrorCode.CONFLICTING_PARAMETERS, "version"),
        ({"version": "7"}, ErrorCode.INVALID_PARAMETER, "version"),
    ]:
        response = await client.post("/lb/deploy", json=body)
        assert response.status_code == 400
        assert response.headers[ERROR_CODE_HEADER] == code
        assert_mentions((await response.get_json())["message"], value)
