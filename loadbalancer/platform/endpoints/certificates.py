"""The endpoints `/lb/certificates` (certificate status) and `/lb/certificates/retry`."""

from quart import Quart, Response, request
from quart_schema import document_response

from loadbalancer.admin.common.response_schemas import document_errors, make_response_type
from loadbalancer.admin.common.responses import success_response
from loadbalancer.api.status import CertificateList
from loadbalancer.platform.certificates.manager import CertificateManager
from loadbalancer.platform.endpoints.serializers import serialize_certificate

CertificatesResponse = make_response_type(
    "CertificatesResponse", CertificateList, "The status of each certificate."
)


def add_certificate_endpoints(app: Quart, certificates: CertificateManager) -> None:

    @app.get("/lb/certificates")
    @document_response(CertificatesResponse)
    async def every_certificate() -> Response:
        """List the certificates with their expiry dates and problems."""
        return success_response(_list_certificates(certificates))

    @app.post("/lb/certificates/retry")
    @document_response(CertificatesResponse)
    @document_errors(403)
    async def retry_certificates() -> Response:
        """Reload the certificate files and retry failed orders. Waits up to 20 s for the orders.

        With `?hosts=A,B`, it only orders the missing certificates of those hosts, and waits for the results.
        """
        if hosts := request.args.get("hosts"):
            await certificates.order_again(hosts.split(","))
        else:
            certificates.retry()
            await certificates.wait_for_orders()
        return success_response(_list_certificates(certificates))


def _list_certificates(certificates: CertificateManager) -> CertificateList:
    return {"certificates": [*map(serialize_certificate, certificates.list_states())]}
