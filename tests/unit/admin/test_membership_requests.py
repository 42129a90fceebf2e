"""Validation of `/add` and `/rm` requests, and their OpenAPI schema."""

import json
from typing import Any

import pytest
from pydantic import ValidationError

from loadbalancer.admin.common.add_remove_requests import AddRemoveReplicasRequest, parse_membership_request
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.errors import BadRequestError
from loadbalancer.local_response import response_for_error
from loadbalancer.telemetry.event_stream import EventStream
from loadbalancer.telemetry.metrics import ServiceMetrics
from tests.support.admin.rig import create_admin
from tests.support.assertions import assert_mentions, expect_error
from tests.support.fleet.fakes import FakeBackend, make_service


def parse_change(body: str = "", query: str = "") -> AddRemoveReplicasRequest:
    return parse_membership_request(body.encode(), query, too_many_names="too many names")


@pytest.mark.parametrize(
    ("body", "query"),
    [
        ('{"n": 2, "hostnames": ["a", "b.c"]}', ""),
        ('{"N": 2, "replicas": ["a", "b.c"]}', ""),
        (' {"n": 2, "replicas": ["a", "b.c"]}\n', ""),
        ("", "n=2&hostnames=a,b.c"),
        ('{"hostnames": ["a", "b.c"]}', ""),
        ('{"n": null, "replicas": ["a", "b.c"]}', ""),
        ("", "hostnames=a,b.c"),
        ("", "N=2&replicas=a%2Cb.c"),
    ],
)
def test_accepts_parameter_aliases(body: str, query: str) -> None:
    assert parse_change(body, query) == parse_change('{"n": 2, "hostnames": ["a", "b.c"]}')


@pytest.mark.parametrize(
    ("body", "query"), [('{"n": 2}', ""), ('{"n": 2, "hostnames": null}', ""), ("", "n=2&hostnames=")]
)
def test_hostnames_are_optional(body: str, query: str) -> None:
    assert parse_change(body, query).hostnames == ()


@pytest.mark.parametrize(
    ("body", "query", "code", "values"),
    [
        ("n=1", "", ErrorCode.INVALID_JSON, []),
        ("[1]", "", ErrorCode.INVALID_BODY, []),
        ("[" * 60_000, "", ErrorCode.INVALID_JSON, []),
        ("", "", ErrorCode.MISSING_PARAMETER, ["n"]),
        ("", "n", ErrorCode.INVALID_QUERY, ["'n'"]),
        ("{}", "", ErrorCode.MISSING_PARAMETER, ["n"]),
        ('{"n": null}', "", ErrorCode.MISSING_PARAMETER, ["n"]),
        ('{"hostnames": []}', "", ErrorCode.MISSING_PARAMETER, ["n", "hostnames"]),
        ("", "hostnames=", ErrorCode.MISSING_PARAMETER, ["n"]),
        ('{"hostnames": "ab"}', "", ErrorCode.INVALID_PARAMETER, ["hostnames", '"ab"']),
        ('{"n": 0, "hostnames": ["a"]}', "", ErrorCode.INVALID_PARAMETER, ["n", "0"]),
        ('{"n": "2"}', "", ErrorCode.INVALID_PARAMETER, ["n", '"2"']),
        ('{"n": 1.5}', "", ErrorCode.INVALID_PARAMETER, ["n", "1.5"]),
        ('{"n": true}', "", ErrorCode.INVALID_PARAMETER, ["n", "true"]),
        ('{"n": NaN}', "", ErrorCode.INVALID_PARAMETER, ["n", "NaN"]),
        ('{"n": -3}', "", ErrorCode.INVALID_PARAMETER, ["n", "-3"]),
        ('{"n": 1, "N": 2}', "", ErrorCode.DUPLICATE_PARAMETER, ["n", "N"]),
        ('{"n": 1, "n": 2}', "", ErrorCode.DUPLICATE_PARAMETER, ["n"]),
        ('{"n": 1, "hostnames": "a"}', "", ErrorCode.INVALID_PARAMETER, ["hostnames", '"a"']),
        ('{"n": 1, "hostnames": [7]}', "", ErrorCode.INVALID_PARAMETER, ["hostnames", "7"]),
        ('{"n": 2, "hostnames": ["a", "A"]}', "", ErrorCode.INVALID_PARAMETER, ["'A'"]),
        ('{"n": 1, "hostnames": [""]}', "", ErrorCode.INVALID_HOSTNAME, ['""']),
        ('{"n": 1, "hostnames": ["a/b"]}', "", ErrorCode.INVALID_HOSTNAME, ["a/b", "'/'"]),
        ('{"n": 1, "hostnames": ["a\u200b"]}', "", ErrorCode.INVALID_HOSTNAME, ["U+200B"]),
        ('{"n": 1, "hostnames": ["_a"]}', "", ErrorCode.INVALID_HOSTNAME, ["_a", "'_'"]),
        ('{"n": 1, "hostnames": ["a..b"]}', "", ErrorCode.INVALID_HOSTNAME, ["a..b", "'.'"]),
        ('{"n": 1, "hostnames": ["a."]}', "", ErrorCode.INVALID_HOSTNAME, ["'.'"]),
        ('{"n": 1, "hostnames": ["a-.b"]}', "", ErrorCode.INVALID_HOSTNAME, ["a-.b", "'-'"]),
        ('{"n": 1, "hostnames": ["a\\nb"]}', "", ErrorCode.INVALID_HOSTNAME, ["a\\nb"]),
        ('{"n": 1, "hostnames": ["%s"]}' % ("a" * 64), "", ErrorCode.INVALID_HOSTNAME, ["a" * 64]),
        ('{"n": 1}', "n=1", ErrorCode.DUPLICATE_PARAMETER, ["hostnames"]),
        (
            '{"replicas": [], "hostnames": [], "n": 1}',
            "",
            ErrorCode.DUPLICATE_PARAMETER,
            ["hostnames", "replicas"],
        ),
        ('{"hostname": ["a"]}', "", ErrorCode.UNKNOWN_OPTION, ["hostname", "hostnames"]),
        ('{"n": 0, "x": 1}', "", ErrorCode.UNKNOWN_OPTION, ["x"]),
        ('{"n": 1, "hostnames": {"a": 1}}', "", ErrorCode.INVALID_PARAMETER, ["hostnames", '{"a": 1}']),
        ('{"n": 1, "hostnames": ["a", "b"]}', "", ErrorCode.TOO_MANY_HOSTNAMES, []),
        (
            '{{"n": 1, "hostnames": ["{}"]}}'.format(".".join(["a" * 60] * 5)),
            "",
            ErrorCode.INVALID_HOSTNAME,
            ["a" * 60],
        ),
        ('{"n": 1, "hostnames": ["\\ud800"]}', "", ErrorCode.INVALID_HOSTNAME, ["\ud800"]),
        ('{"n": 1, "\\ud800": 1}', "", ErrorCode.INVALID_PARAMETER, ["\ud800"]),
        ('{"n": 1, "\\ud800": 1, "\\ud800": 1}', "", ErrorCode.DUPLICATE_PARAMETER, ["\ud800"]),
        ("", "n=&hostnames=a", ErrorCode.INVALID_PARAMETER, ["n", '""']),
        ("", "n=1_0", ErrorCode.INVALID_PARAMETER, ["n", "1_0"]),
        ("", "n=+1", ErrorCode.INVALID_PARAMETER, ["n", '" 1"']),
        ("", "n=1.0", ErrorCode.INVALID_PARAMETER, ["n", "1.0"]),
    ],
)
def test_rejects_invalid_request(body: str, query: str, code: ErrorCode, values: list[str]) -> None:
    with expect_error(BadRequestError, code) as raised:
        parse_change(body, query)
    message = json.loads(response_for_error(raised.value).body)["message"]
    assert message.startswith("<Error> ")
    assert_mentions(message, *values)


@pytest.mark.wording
@pytest.mark.parametrize(("hostname", "reason"), [("", "empty"), ("a" * 64, "63 characters")])
def test_says_why_a_hostname_has_the_wrong_length(hostname: str, reason: str) -> None:
    with expect_error(BadRequestError, ErrorCode.INVALID_HOSTNAME, reason):
        parse_change(json.dumps({"hostnames": [hostname]}))


@pytest.mark.parametrize("value", [None, 2, ["a"]])
def test_model_rejects_a_value_that_is_no_object(value: object) -> None:
    with pytest.raises(ValidationError):
        AddRemoveReplicasRequest.model_validate(value)


async def test_openapi_matches_model() -> None:
    admin = create_admin(make_service(FakeBackend())[0], ServiceMetrics(), EventStream(), None)
    document = await (await admin.test_client().get("/lb/openapi.json")).get_json()
    schema = json.loads(json.dumps(AddRemoveReplicasRequest.model_json_schema()))
    assert "required" not in schema, "hostnames can stand in for n"
    for path, method in (("/add", "post"), ("/add", "get"), ("/rm", "delete"), ("/rm", "get")):
        operation = document["paths"][path][method]
        assert operation["requestBody"]["content"]["application/json"]["schema"] == schema
        parameters: dict[str, Any] = {parameter["name"]: parameter for parameter in operation["parameters"]}
        assert parameters["n"]["schema"]["minimum"] == 1
        assert not parameters["n"].get("required")
        assert parameters["hostnames"]["explode"] is False, "a query has one list, separated by commas"
        names, null = parameters["hostnames"]["schema"]["anyOf"]
        assert [names, null] == schema["properties"]["hostnames"]["anyOf"]
        assert null == {"type": "null"}
        items = names["items"]
        assert items["maxLength"] == 253
        assert items["pattern"].startswith("^[A-Za-z0-9]")
