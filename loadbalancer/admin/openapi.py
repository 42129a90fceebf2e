"""Generates `/lb/openapi.json` from the request and response models, and adds the common error responses."""

from typing import Any

from quart import Quart, request
from quart_schema import Info, OpenAPIProvider, QuartSchema
from quart_schema.openapi import HttpSecurityScheme
from quart_schema.typing import Model
from quart_schema.validation import DataSource
from werkzeug.routing import Rule
from werkzeug.routing.converters import BaseConverter

from loadbalancer import __version__
from loadbalancer.admin.auth.token_auth import is_public_path
from loadbalancer.admin.common.add_remove_requests import HOSTNAME_PATTERN
from loadbalancer.admin.common.body_limits import UPLOADS_PREFIX
from loadbalancer.admin.common.response_schemas import FailureResponse
from loadbalancer.util.tasks import collect_gradually

_COMMON_ERROR_STATUSES = ("400", "408", "413", "414", "421", "431", "500", "501", "503")
"""HTTP error statuses that are documented for every admin path. They can result from the proxy server, a
request limit, a shutdown or an internal error.
"""

_AUTH_ERROR_STATUSES = ("401", "403", "429")
"""HTTP error statuses that are additionally documented for the paths that require the admin token."""

_Fragment = tuple[dict[str, Any], dict[str, Any]]
"""A part of the OpenAPI document, and the schemas that it references."""


def add_openapi_endpoint(app: Quart, *, needs_token: bool) -> None:
    """Register `/lb/openapi.json`. It also describes the routes that are added later."""
    QuartSchema(
        app,
        openapi_path="/lb/openapi.json",
        openapi_provider_class=AdminOpenApiProvider,
        swagger_ui_path=None,
        redoc_ui_path=None,
        scalar_ui_path=None,
        info=Info(
            "loadbalancer",
            __version__,
            description="Admin API of a load balancer that manages its own replicas.",
        ),
        security_schemes={"token": HttpSecurityScheme(scheme="bearer")} if needs_token else None,
        security=[{"token": []}] if needs_token else None,
    )


class AdminOpenApiProvider(OpenAPIProvider):
    """Builds the OpenAPI document of the admin API, adding common error responses to what Quart-Schema
    generates.

    Lists in query strings are documented as comma-separated (`hostnames=a,b`).
    """

    def __init__(self, app: Quart, extension: QuartSchema) -> None:
        super().__init__(app, extension)
        self._paths: dict[tuple[str, str], _Fragment] = {}
        self._responses: dict[tuple[object, object], _Fragment] = {}
        app.before_request(self._warm_cache)

    async def _warm_cache(self) -> None:
        """Before `/lb/openapi.json` is served, build and cache its path entries a few at a time.

        Building all of them at once would block the event loop for 0.1 s.
        """
        if request.path == self._extension.openapi_path:
            await collect_gradually(map(self.build_paths, self.generate_rules()))

    def build_response_object(self, model: type[Model], headers_model: type[Model] | None) -> _Fragment:
        """Return the OpenAPI response object for a model. It is built once and reused for every path."""
        if (name := (model, headers_model)) not in self._responses:
            self._responses[name] = super().build_response_object(model, headers_model)
        return self._responses[name]

    def build_querystring_parameters(self, model: type[Model]) -> tuple[list[dict[str, Any]], dict[str, Any]]:
        required = get_required_fields(model)
        parameters, definitions = super().build_querystring_parameters(model)
        annotated = [
            {**parameter, "explode": False, "required": parameter["name"] in required}
            for parameter in parameters
        ]
        return annotated, definitions

    def build_request_body(
        self, model: type[Model], source: DataSource
    ) -> tuple[dict[str, Any], dict[str, Any]]:
        """Build the OpenAPI request body for a model, and mark it as required if the model has a required
        field.
        """
        body, definitions = super().build_request_body(model, source)
        return {**body, "required": bool(get_required_fields(model))}, definitions

    def build_path_parameter(self, name: str, converter: BaseConverter) -> dict[str, Any]:
        """Build the OpenAPI description of a path parameter, assuming that it is a replica hostname.

        The parameter of the upload route is a digest, so `_describe_upload` replaces its description
        afterwards.
        """
        parameter = super().build_path_parameter(name, converter)
        return {**parameter, "schema": {"type": "string", "maxLength": 253, "pattern": HOSTNAME_PATTERN}}

    def build_paths(self, rule: Rule) -> tuple[dict[str, Any], dict[str, Any]]:
        """Build and cache the OpenAPI operations of one URL rule, including the error responses that each can
        return.
        """
        name = (rule.rule, rule.endpoint)
        if name in self._paths:
            return self._paths[name]

        paths, components = super().build_paths(rule)
        failure, error_components = self.build_response_object(FailureResponse, None)
        needs_token = bool(self._extension.security) and not is_public_path(rule.rule)
        statuses = (*_COMMON_ERROR_STATUSES, *_AUTH_ERROR_STATUSES) if needs_token else _COMMON_ERROR_STATUSES

        for operations in paths.values():
            for operation in operations.values():
                if not needs_token:
                    operation["security"] = []
                responses = {str(status): response for status, response in operation["responses"].items()}
                operation["responses"] = {**dict.fromkeys(statuses, failure), **responses}

                _allow_body_or_query(operation)
                if rule.rule.startswith(UPLOADS_PREFIX):
                    _describe_upload(operation)

        return self._paths.setdefault(name, (paths, {**components, **error_components}))


def _allow_body_or_query(operation: dict[str, Any]) -> None:
    """If an operation takes both a body and a query, mark both as optional, because either may suffice."""
    body = operation.get("requestBody")
    if body is None or not any(parameter["in"] == "query" for parameter in operation["parameters"]):
        return

    operation["requestBody"] = {**body, "required": False}
    operation["parameters"] = [
        {**parameter, "required": False} if parameter["in"] == "query" else parameter
        for parameter in operation["parameters"]
    ]


def _describe_upload(operation: dict[str, Any]) -> None:
    """Modify the OpenAPI operation of the upload route, so that `digest` is a path parameter and the body is
    binary.
    """
    fields = [parameter for parameter in operation["parameters"] if parameter["in"] == "query"]
    operation["parameters"] = [
        {**parameter, "in": "path"} if parameter["name"] == "digest" else parameter for parameter in fields
    ]
    media_type = {"schema": {"type": "string", "format": "binary"}}
    operation["requestBody"] = {"required": True, "content": {"application/octet-stream": media_type}}


def get_required_fields(model: Any) -> set[str]:
    """Return the names of the required fields of a pydantic model."""
    return {name for name, field in model.model_fields.items() if field.is_required()}
