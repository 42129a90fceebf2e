"""Reads and merges the contents of a storage directory, so that load balancers with separate directories can
keep them equal. `platform.standby.certificates` carries the contents between them.

The leader first adopts whatever a standby has that is better than its own, and the standby then takes the
leader's copy. Only the leader compares, so the directories converge even if the clocks differ.

All methods block, and those that write may raise `CertificateStorageError`.

With a full copy on each load balancer, every process reads a local directory, as on a single machine. Swarm
secrets reach only newly started containers, so they could not distribute the response to an ACME challenge.
"""

import re
from collections.abc import Mapping
from contextlib import suppress
from hashlib import sha256
from typing import Annotated, Literal

import structlog
from pydantic import BaseModel, ConfigDict, Field, StringConstraints

from loadbalancer.api.log_codes import LogCode
from loadbalancer.platform.certificates.local_ca import ROOT_CERT_FILE, ROOT_KEY_FILE
from loadbalancer.proxy.tls import pem
from loadbalancer.proxy.tls.cache import load_certificate
from loadbalancer.proxy.tls.certificate import ValidityPeriod
from loadbalancer.proxy.tls.context import CertificateError, KeyPair
from loadbalancer.proxy.tls.order_attempts import OrderAttempts
from loadbalancer.proxy.tls.storage import IP_FILE_PREFIX, CertificateStorage
from loadbalancer.util.clock_and_random import WallClock
from loadbalancer.util.lazy_imports import serialization

SUBJECT_PATTERN = re.compile(r"^(\*\.)?[a-z0-9_:][a-z0-9_.:,+-]*$")
"""Matches a subject, or the name under which it is stored. Neither can lead out of the directory."""

Subject = Annotated[str, StringConstraints(pattern=SUBJECT_PATTERN.pattern)]

KeyFile = Literal["account.key", "root.key"]

_KEY_FILES: tuple[KeyFile, ...] = ("account.key", "root.key")

log = structlog.get_logger(__name__)


class SubjectRecord(BaseModel):
    """Everything that is stored for one subject. The parts travel together, because an order history that is
    older than its certificate would cause another order.

    Args:
        certificate: The key and the certificate chain, or empty if there is no usable file.
        dns_record: The value of a DNS-01 record that has not been removed yet, or empty.
    """

    model_config = ConfigDict(
        frozen=True, hide_input_in_errors=True, ser_json_bytes="base64", val_json_bytes="base64"
    )

    certificate: bytes = Field(default=b"", repr=False)
    attempts: OrderAttempts = OrderAttempts()
    dns_record: str = ""

    @property
    def digest(self) -> str:
        return sha256(self.model_dump_json().encode()).hexdigest()


def is_preferred(offered: ValidityPeriod, own: ValidityPeriod | None, now: float) -> bool:
    """Return whether a standby's certificate should replace the leader's own.

    The later issue date wins rather than the later expiry, because a revoked certificate can outlast its
    replacement. An expired certificate never replaces a valid one.
    """
    if own is None:
        return True

    is_offered_valid = offered.not_after > now
    is_own_valid = own.not_after > now
    if is_offered_valid != is_own_valid:
        return is_offered_valid

    return offered.not_before > own.not_before


class StorageReplicator:
    """Exports and imports the contents of one storage directory. Damaged files are never exported."""

    def __init__(self, storage: CertificateStorage, clock: WallClock) -> None:
        self.storage = storage
        self._clock = clock
        self._parsed: dict[str, tuple[bytes, ValidityPeriod | None]] = {}
        """The last result of `_get_validity` for each subject, because loading a key pair is slow."""

    def read_records(self) -> dict[str, SubjectRecord]:
        """Return the record of each stored subject."""
        names = filter(SUBJECT_PATTERN.fullmatch, self.storage.list_stored_names())
        return {name: self._read_record(name) for name in names}

    def read_keys(self) -> dict[KeyFile, bytes]:
        """Return the key of the ACME account or of the local CA, if there is one."""
        keys = {}
        for name in _KEY_FILES:
            with suppress(OSError, ValueError, TypeError):
                key = (self.storage.path / name).read_bytes()
                serialization.load_pem_private_key(key, None)
                if name == ROOT_KEY_FILE:
                    pem.RootCA(key)
                keys[name] = key
        return keys

    def adopt_keys(self, keys: Mapping[KeyFile, bytes]) -> None:
        """Store those of a standby's keys that the leader lacks."""
        for name, key in keys.items():
            self.storage.ensure_key(name, key)
        self._write_root_certificate()

    def adopt_record(self, name: str, offered: SubjectRecord) -> bool:
        """Store a standby's record if it is better than the leader's. Return false if the comparison must be
        repeated, because an order for the subject is in progress.
        """
        with self.storage.lock(name) as is_acquired:
            if not is_acquired:
                return False
            own = self._read_record(name)
            if self._prefers(name, offered, own):
                self._write_record(name, offered, own)
            return True

    def replace_keys(self, keys: Mapping[KeyFile, bytes]) -> None:
        """Store the leader's keys on a standby."""
        own = self.read_keys()
        for name, key in keys.items():
            if key != own.get(name):
                self.storage.replace_key(name, key)
                self._write_root_certificate()

    def replace_record(self, name: str, record: SubjectRecord) -> None:
        """Store the leader's record on a standby, unless an order for the subject is in progress here."""
        with self.storage.lock(name) as is_acquired:
            if is_acquired:
                self._write_record(name, record, self._read_record(name))

    def _prefers(self, name: str, offered: SubjectRecord, own: SubjectRecord) -> bool:
        own_validity = self._get_validity(name, own.certificate)
        validity = _validate(name, offered.certificate)
        if validity is None:
            # Without any certificate, the latest failed order decides how long the leader must back off.
            return own_validity is None and offered.attempts.last > own.attempts.last
        root = self.read_keys().get("root.key")
        if root is not None and not pem.RootCA(root).has_signed(offered.certificate):
            return False
        return is_preferred(validity, own_validity, self._clock())

    def _read_record(self, name: str) -> SubjectRecord:
        with self.storage.record_lock:
            attempts = self.storage.load_attempts(name)
            try:
                certificate = self.storage.get_certificate_path(name).read_bytes()
            except OSError:
                certificate = b""
        return SubjectRecord(
            certificate=certificate if self._get_validity(name, certificate) is not None else b"",
            attempts=attempts,
            dns_record=self.storage.load_dns_record(name),
        )

    def _write_record(self, name: str, record: SubjectRecord, own: SubjectRecord) -> None:
        # The history is written first, so that a kill cannot leave a new certificate with an old failure.
        if record.attempts != own.attempts:
            self.storage.save_attempts(name, record.attempts)
        if not record.dns_record:
            self.storage.delete_dns_record(name)
        elif record.dns_record != own.dns_record:
            self.storage.save_dns_record(name, record.dns_record)
        if record.certificate != own.certificate and _validate(name, record.certificate) is not None:
            if not own.certificate:
                self.storage.quarantine(name)
            self.storage.save_certificate(name, record.certificate)
            log.info("certificate copied", code=LogCode.CERTIFICATE_COPIED, host=name)

    def _write_root_certificate(self) -> None:
        if (root := self.read_keys().get("root.key")) is not None:
            self.storage.write_public_file(ROOT_CERT_FILE, pem.RootCA(root).certificate)

    def _get_validity(self, name: str, certificate: bytes) -> ValidityPeriod | None:
        parsed = self._parsed.get(name)
        if parsed is None or parsed[0] != certificate:
            parsed = (certificate, _validate(name, certificate))
            self._parsed[name] = parsed
        return parsed[1]


def _validate(name: str, certificate: bytes) -> ValidityPeriod | None:
    """Return the validity period of a certificate, or None if it cannot serve the stored name."""
    if not certificate:
        return None
    subject = "" if name.startswith(IP_FILE_PREFIX) else name  # A hash does not tell the addresses.
    try:
        return load_certificate(KeyPair(certificate, certificate), subject).validity
    except CertificateError:
        return None
