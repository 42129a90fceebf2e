"""The parameters with which a request asks for its plan or consents to its costs."""

from collections.abc import Sequence
from typing import TypeVar

from pydantic import BaseModel, ConfigDict, Field
from quart import Response

from loadbalancer.admin.common.query_parsing import parse_query
from loadbalancer.admin.common.response_schemas import make_response_type
from loadbalancer.admin.common.responses import success_response
from loadbalancer.api.consent import COSTS
from loadbalancer.api.findings import Finding, list_costs, to_notes
from loadbalancer.api.plan import Plan
from loadbalancer.platform.plan.checks.consent import ConsentParameter

PlanResponse = make_response_type("PlanResponse", Plan, "With `check`, what the request would cost.")


class ConsentQuery(BaseModel):
    """The costs that the client accepts."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    consent: ConsentParameter = ""


class PlanQuery(ConsentQuery):
    """The costs that the client accepts, or its request for a dry run."""

    check: bool = Field(False, description="dry run: only report what the request would cost")


_QueryT = TypeVar("_QueryT", bound=ConsentQuery)


def read_query(model: type[_QueryT], **templates: str) -> _QueryT:
    """Like `parse_query`, with the messages for these parameters."""
    names, kinds = " or ".join(sorted(model.model_fields)), ", ".join(COSTS)
    common = {
        "extra_forbidden": f"unknown parameter '{{field}}'; expected {names}",
        "bool_parsing": "{field} must be true or false, not {value}",
        "string_pattern_mismatch": f"consent must list SERVICE:KIND or KIND, with {kinds} as kinds",
    }
    return parse_query(model, common | templates)


def respond_with_plan(findings: Sequence[Finding], forecast: Sequence[str] = ()) -> Response:
    plan = Plan(changes=[], notes=to_notes(findings), costs=list_costs(findings))
    if forecast:
        plan["forecast"] = [*forecast]
    return success_response(plan)
