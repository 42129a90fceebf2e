"""Orders TLS certificates from a certificate authority (CA) through ACME (RFC 8555), using Certbot's `acme`
library.

The library's calls block, so `AcmeClient.issue` runs in a separate thread. Importing the library takes a few
tenths of a second.
"""

import os
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from functools import partial
from hashlib import sha256
from http import HTTPStatus
from ipaddress import ip_address
from itertools import count
from pathlib import Path
from typing import Any, cast

import requests
import structlog
from acme import challenges, client, crypto_util, errors, messages
from josepy.errors import Error as JoseError
from josepy.json_util import field
from josepy.jwa import ES256
from josepy.jwk import JWK, JWKEC

from loadbalancer import __version__
from loadbalancer.api.log_codes import LogCode
from loadbalancer.net.hostnames import is_ip_address
from loadbalancer.platform.certificates.schedule import (
    MAX_BUSY_SECONDS,
    IssuanceError,
    IssuanceFailure,
    RenewalInfo,
    choose_busy_delay,
    choose_challenge,
)
from loadbalancer.proxy.tls import pem
from loadbalancer.proxy.tls.certificate import ChallengeType, split_subject
from loadbalancer.util.clock_and_random import WallClock, to_datetime, wall_time

REQUEST_TIMEOUT_SECONDS = 20
"""Timeout for one request to the CA."""

POLL_TIMEOUT_SECONDS = 90
"""How long to wait for the CA to validate the challenges, and again for it to issue the certificate."""

MAX_NONCE_ATTEMPTS = 10
"""Maximum number of attempts at a request whose nonce the CA rejects (RFC 8555, section 6.5). Within each
attempt, the `acme` library itself retries once.
"""

IP_ADDRESS_PROFILE = "shortlived"
"""The name of the only certificate profile with which Let's Encrypt issues certificates for IP addresses."""

_ACME_ERRORS = (errors.Error, JoseError, OSError, ValueError, LookupError, TypeError, AttributeError)
"""The exceptions that the `acme` library raises when the CA does not respond, rejects a request or sends a
malformed response.
"""

PublishChallenge = Callable[[ChallengeType, str, bytes], AbstractContextManager[None]]
"""The type of `CertificateStorage.publish_challenge`, which makes an ACME challenge response available to the
CA for the duration of a `with` block.
"""

log = structlog.get_logger(__name__)


@challenges.ChallengeResponse.register
class _TlsAlpnResponse(challenges.KeyAuthorizationChallengeResponse):
    typ = ChallengeType.TLS.value


@challenges.Challenge.register
class _TlsAlpnChallenge(challenges.KeyAuthorizationChallenge):
    """The TLS-ALPN-01 challenge (RFC 8737), which the `acme` library does not provide."""

    response_cls = _TlsAlpnResponse
    typ = ChallengeType.TLS.value

    def validation(self, account_key: JWK, **_: Any) -> bytes:
        return sha256(self.key_authorization(account_key).encode()).digest()


class _ReplacementOrder(messages.NewOrder):
    """An ACME new-order request that names the certificate being replaced (RFC 9773, section 5)."""

    replaces: str = field("replaces")


class _AcmeNetwork(client.ClientNetwork):
    """The HTTP client for one session with an ACME CA. It repeats a request if its nonce is rejected or
    the CA is busy, and records the CA's `Retry-After` header.

    A new order in place of a repeated request would count toward the CA's rate limits, and could have the
    same certificate issued twice.

    Args:
        busy_timeout: For how many seconds the session waits for a busy CA.
    """

    def __init__(
        self,
        key: JWK,
        root: str,
        clock: WallClock,
        busy_timeout: float = 0.0,
        sleep: Callable[[float], object] = time.sleep,
    ) -> None:
        # The library passes `verify_ssl` to `requests`, which also accepts a file path.
        verify = cast(bool, root or True)
        agent = f"loadbalancer/{__version__}"
        super().__init__(key, alg=ES256, verify_ssl=verify, user_agent=agent, timeout=REQUEST_TIMEOUT_SECONDS)
        self.session.hooks["response"].append(self._inspect_response)
        self._clock = clock
        self._sleep = sleep
        self._deadline = clock() + busy_timeout
        self.status: int | None = None
        """The status of the response to the latest request, or None if there was no response."""
        self.retry_after = 0.0
        self._is_busy = False
        """Whether that response asks for the request to be repeated later."""
        self.replaces = ""
        """The RFC 9773 identifier of the certificate that the ACME order replaces, or empty if there is none.
        """
        self.is_counted = False
        """Whether this session may count toward the CA's rate limits, because the CA has accepted an order or
        rejected a request.
        """

    def get(self, *args: Any, **kwargs: Any) -> requests.Response:
        return self._repeat_while_busy(partial(super().get, *args, **kwargs))

    def post(self, url: str, message: object, *args: Any, **kwargs: Any) -> requests.Response:
        def send(body: object) -> requests.Response:
            return self._repeat_while_busy(partial(self._post_with_nonce_retry, url, body, *args, **kwargs))

        if not isinstance(message, messages.NewOrder):
            return send(message)
        response = self._place_order(message, send)
        self.is_counted = True
        return response

    def _place_order(
        self, order: messages.NewOrder, send: Callable[[messages.NewOrder], requests.Response]
    ) -> requests.Response:
        if self.replaces:
            try:
                return send(_ReplacementOrder(**order, replaces=self.replaces))
            except errors.Error:  # Already replaced by an unfinished order, or issued to another account.
                if self._is_busy:
                    raise
        return send(order)

    def _repeat_while_busy(self, send: Callable[[], requests.Response]) -> requests.Response:
        repeats = count()
        while True:
            self.status, self.retry_after, self._is_busy = None, 0.0, False
            try:
                return send()
            except errors.Error:
                delay = choose_busy_delay(self.retry_after, next(repeats), self._deadline - self._clock())
                if not self._is_busy or delay is None:
                    raise

            log.info("the CA is busy", code=LogCode.CERTIFICATE_PENDING, again_in=round(delay))
            self._sleep(delay)

    def _post_with_nonce_retry(self, *args: Any, **kwargs: Any) -> requests.Response:
        for _ in range(MAX_NONCE_ATTEMPTS - 1):
            try:
                return super().post(*args, **kwargs)
            except messages.Error as error:
                if error.code != "badNonce":
                    raise
        return super().post(*args, **kwargs)

    def _inspect_response(self, response: requests.Response, *_: Any, **__: Any) -> None:
        if response.request.method == "POST" or response.status_code == 429:
            self.is_counted |= 400 <= response.status_code < 500 and b":badNonce" not in response.content

        self.status = response.status_code
        if self.status in (HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.SERVICE_UNAVAILABLE):
            self.retry_after = _parse_retry_after(response.headers.get("Retry-After", ""), self._clock())
            # A rate limit that names no end in the future may last for days.
            self._is_busy = self.retry_after > 0 or self.status == HTTPStatus.SERVICE_UNAVAILABLE


def _parse_retry_after(text: str, now: float) -> float:
    """Return the seconds to wait, or 0 unless `text` is a delay or a later date (RFC 9110, 10.2.3)."""
    try:
        if text.isdigit():
            return float(text)
        date = parsedate_to_datetime(text)
    except ValueError:
        return 0.0
    return max(0.0, date.replace(tzinfo=date.tzinfo or UTC).timestamp() - now)


@dataclass(frozen=True)
class AcmeClient:
    """A `CertificateIssuer` that orders certificates from an ACME CA.

    Args:
        directory: The URL of the ACME directory.
        email: The account's contact address. Providing it accepts the CA's terms of service.
        root: A file of root certificates for verifying the ACME server, or empty for the default roots.
        account_key: Returns the stored ACME account key. Its argument is a new key, which it stores and
            returns if no key is stored yet.
        has_http_port: Whether the load balancer also serves plain HTTP, which HTTP-01 requires.
        profile: The name of the CA's certificate profile, or empty for the CA's default.
        present_dns_record: `DnsHook.present`, or None if DNS-01 is not available.
        sleep: Waits for a number of seconds while the CA is busy. It may return early.
    """

    directory: str
    email: str
    root: str
    account_key: Callable[[bytes], bytes]
    publish_challenge: PublishChallenge
    clock: WallClock
    has_http_port: bool
    profile: str = ""
    present_dns_record: Callable[[str, str], None] | None = None
    sleep: Callable[[float], object] = time.sleep

    def issue(self, subject: str, failures: int, current: bytes = b"") -> bytes:
        """Order a certificate from the CA, which can take minutes. Return the new private key and the
        certificate chain as PEM text (see `CertificateIssuer.issue`).
        """
        key, hosts = pem.generate_key(), split_subject(subject)
        addresses = [ip_address(host) for host in hosts if is_ip_address(host)]
        csr = crypto_util.make_csr(key, [] if addresses else hosts, ipaddrs=addresses)
        with (
            structlog.contextvars.bound_contextvars(host=subject),
            self._connect(MAX_BUSY_SECONDS) as (acme_client, network),
            ExitStack() as stack,
        ):
            profile = self._choose_profile(acme_client.directory, for_addresses=bool(addresses))
            self._register_account(acme_client)
            if current and hasattr(acme_client.directory, "renewalInfo"):
                network.replaces = pem.get_ari_identifier(current)
            order = acme_client.new_order(csr, profile)
            for authorization in order.authorizations:
                if authorization.body.status == messages.STATUS_PENDING:
                    self._answer_challenge(acme_client, subject, authorization.body, failures, stack)
            order = acme_client.poll_authorizations(order, _make_poll_deadline())
            return key + _finalize(acme_client, network, order).fullchain_pem.encode()

    def get_renewal_info(self, current: bytes) -> RenewalInfo:
        """Ask the CA when the certificate `current` should be renewed (ACME renewal information, RFC 9773). A
        CA suggests an early time when it is about to revoke the certificate.
        """
        if not pem.get_ari_identifier(current):
            return RenewalInfo(None)
        with self._connect() as (acme_client, _):
            renew_at, recheck_at = acme_client.renewal_time(current)
        return RenewalInfo(renew_at.timestamp() if renew_at else None, recheck_at.timestamp() - self.clock())

    @contextmanager
    def _connect(self, busy_timeout: float = 0.0) -> Iterator[tuple[client.ClientV2, _AcmeNetwork]]:
        """Yield an ACME client and its HTTP transport for one session with the CA. Errors from the `acme`
        library inside the `with` block are raised as `IssuanceError`.
        """
        if self.root and not os.access(self.root, os.R_OK):
            raise IssuanceError(f"cannot read the --acme-root file {self.root}", is_counted=False)
        if self.root and os.path.isfile(self.root) and b"-----BEGIN" not in Path(self.root).read_bytes():
            # The HTTP client passes the path to OpenSSL, so the content cannot be converted here.
            raise IssuanceError(
                f"the --acme-root file {self.root} must be PEM text in UTF-8, not DER or UTF-16",
                is_counted=False,
            )

        network = _AcmeNetwork(self._load_account_key(), self.root, self.clock, busy_timeout, self.sleep)
        try:
            with network.session:
                yield (
                    client.ClientV2(client.ClientV2.get_directory(self.directory, network), network),
                    network,
                )
        except _ACME_ERRORS as error:
            is_busy = network.status == HTTPStatus.SERVICE_UNAVAILABLE
            code, reason = _describe_busy_ca(error) if is_busy else _describe_error(error)
            raise IssuanceError(
                reason, network.retry_after, is_counted=network.is_counted, code=code
            ) from None

    def _choose_profile(self, directory: messages.Directory, *, for_addresses: bool) -> str:
        offered = directory.meta.profiles or {}
        if self.profile and self.profile not in offered:
            available = ", ".join(sorted(offered)) or "none"
            reason = (
                f"the CA does not offer the profile '{self.profile}' (--acme-profile); available profiles: "
                f"{available}"
            )
            raise IssuanceError(reason, is_counted=False)
        return IP_ADDRESS_PROFILE if for_addresses and IP_ADDRESS_PROFILE in offered else self.profile

    def _load_account_key(self) -> JWK:
        key = JWK.load(self.account_key(pem.generate_key()))
        if not isinstance(key, JWKEC):  # The library treats invalid data as another key type.
            raise IssuanceError(
                "the file account.key is corrupt; delete it to create a new account", is_counted=False
            )
        return key

    def _register_account(self, acme_client: client.ClientV2) -> None:
        """Register a new ACME account, or use the existing one if the CA already knows the account key."""
        registration = messages.NewRegistration.from_data(email=self.email, terms_of_service_agreed=True)
        try:
            acme_client.new_account(registration)
        except errors.ConflictError as error:
            account = messages.RegistrationResource(body=messages.Registration(), uri=error.location)
            acme_client.net.account = account

    def _answer_challenge(
        self,
        acme_client: client.ClientV2,
        subject: str,
        authorization: messages.Authorization,
        failures: int,
        stack: ExitStack,
    ) -> None:
        """Choose a challenge from an ACME authorization, publish its response, and ask the CA to
        validate it. The response stays published until `stack` is closed, or for DNS-01 until the hook's
        session ends.
        """
        supported = {ChallengeType.TLS.value}
        if self.has_http_port:
            supported.add(ChallengeType.HTTP.value)
        if self.present_dns_record is not None:
            supported.add(ChallengeType.DNS.value)

        bodies = {
            ChallengeType(body.chall.typ): body
            for body in authorization.challenges
            if body.chall.typ in supported
        }
        chosen = choose_challenge(bodies, failures)
        if chosen is None:
            raise IssuanceError("the CA offers no challenge type that this load balancer can use")

        body, key = bodies[chosen], acme_client.net.key
        response, validation = body.chall.response_and_validation(key)
        if chosen is ChallengeType.DNS and self.present_dns_record is not None:
            self.present_dns_record(subject, validation)
        elif chosen is ChallengeType.HTTP:
            token = body.chall.encode("token")
            stack.enter_context(self.publish_challenge(chosen, token, validation.encode()))
        else:
            host = authorization.identifier.value
            # For an IP address, the CA sends its reverse DNS name as SNI (RFC 8738, section 6).
            name = ip_address(host).reverse_pointer if is_ip_address(host) else host
            data = pem.create_self_signed(host, self.clock, validation)
            stack.enter_context(self.publish_challenge(chosen, name, data))

        acme_client.answer_challenge(body, response)


def _finalize(
    acme_client: client.ClientV2, network: _AcmeNetwork, order: messages.OrderResource
) -> messages.OrderResource:
    """Send the certificate request of an authorized order, and return the order with its certificate."""
    try:
        acme_client.begin_finalization(order)
    except (errors.Error, requests.RequestException) as error:
        # The CA may have received the request, and a new order would then get a second certificate. So the
        # order is polled, and the library repeats the request if the order is still `ready`.
        is_lost = isinstance(error, requests.RequestException) or network.status in (
            HTTPStatus.BAD_GATEWAY,
            HTTPStatus.GATEWAY_TIMEOUT,
        )
        if not (is_lost or (isinstance(error, messages.Error) and error.code == "orderNotReady")):
            raise
    return acme_client.poll_finalization(order, _make_poll_deadline())


def _make_poll_deadline() -> datetime:
    """Return a deadline for the `acme` library, which compares it with the local time without a zone."""
    return to_datetime(wall_time() + POLL_TIMEOUT_SECONDS).astimezone().replace(tzinfo=None)


def _describe_busy_ca(error: Exception) -> tuple[IssuanceFailure, str]:
    detail = f": {error.detail}" if isinstance(error, messages.Error) and error.detail else ""
    return IssuanceFailure.BUSY, f"the CA is busy or down (503){detail}"


def _describe_error(error: Exception) -> tuple[IssuanceFailure, str]:
    """Return the failure code and the user-facing message for an exception from the `acme` library."""
    match error:
        case errors.ValidationError():
            bodies = [
                body for authorization in error.failed_authzrs for body in authorization.body.challenges
            ]
            failed = [(body.chall.typ, body.error.detail) for body in bodies if body.error is not None]
            return IssuanceFailure.CHALLENGE_FAILED, "; ".join(
                f"the {kind} challenge failed: {detail}" for kind, detail in failed
            )
        case errors.ARIError() if isinstance(error.__cause__, Exception):
            return _describe_error(error.__cause__)
        case errors.IssuanceError():
            return _describe_error(error.error)
        case messages.Error():
            return (
                IssuanceFailure.REFUSED,
                f"the CA rejected the request: {error.detail or error.description or error.typ}",
            )
        case errors.TimeoutError():
            return IssuanceFailure.TIMEOUT, "the CA did not complete the order in time"
        case requests.exceptions.SSLError():
            return (
                IssuanceFailure.UNTRUSTED,
                "the CA's own TLS certificate is not trusted; pass its root certificate with --acme-root",
            )
        case requests.RequestException():
            return IssuanceFailure.UNREACHABLE, f"cannot reach the CA ({type(error).__name__})"

    return (
        IssuanceFailure.INVALID_RESPONSE,
        f"the CA sent an invalid response ({type(error).__name__}: {error})",
    )
