"""Keeps changes from a state whose upgrade is pending, and serves `POST /lb/revert-upgrade`."""

from quart import Quart, Response, request
from quart_schema import document_response

from loadbalancer.admin.auth.csrf import is_mutating
from loadbalancer.admin.common.response_schemas import MessageResponse, document_errors
from loadbalancer.admin.common.responses import success_response
from loadbalancer.platform.control.control import Control

REVERT_PATH = "/lb/revert-upgrade"

_UNSAVED_PATHS = ("/lb/session", "/lb/check-pages", REVERT_PATH)
"""The requests for these paths need no saved state, whatever their method."""


def add_upgrade_endpoints(app: Quart, control: Control) -> None:

    @app.before_request
    async def wait_for_commit() -> None:
        if is_mutating(request.method, request.path) and request.path not in _UNSAVED_PATHS:
            await control.upgrade.wait_for_commit()

    @app.post(REVERT_PATH)
    @document_response(MessageResponse)
    @document_errors(403, 409)
    async def revert_upgrade() -> Response:
        """Put back the state that the previous major release has saved, so that it can start again."""
        await control.run(control.upgrade.revert())
        message = (
            "The state of the earlier release is back. Replace this load balancer with that release now.\n"
            "Until then, it keeps serving, but saves nothing and runs no cron job.\n"
            "That release rejects the key `public`, so first remove it from any file that has it."
        )

        # The commands of that release do not look for a generated token.
        if command := control.context.admin_access.token_command:
            message += f"\nBefore that release's hot-restart, run: export LB_ADMIN_TOKEN=$({command})"
        return success_response(message)
