"""Copies the certificates that the load balancer has obtained into a backup and back. The functions block."""

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.artifacts.backup.format import CertificateBackup
from loadbalancer.config.options.global_options import GlobalOptions
from loadbalancer.errors import BackendError
from loadbalancer.platform.certificates.replication import SUBJECT_PATTERN, StorageReplicator, SubjectRecord
from loadbalancer.proxy.tls.selection import get_certificate_storage
from loadbalancer.proxy.tls.storage import CertificateStorage, CertificateStorageError
from loadbalancer.util.clock_and_random import wall_time


def export_certificates(settings: GlobalOptions) -> CertificateBackup | None:
    """Return the keys and certificates of the configured CA, or None if there are none."""
    storage = get_certificate_storage(settings)
    replicator = StorageReplicator(storage, wall_time)
    keys = {name: key.decode() for name, key in replicator.read_keys().items()}
    records = replicator.read_records().items()
    certificates = {name: record.certificate.decode() for name, record in records if record.certificate}
    if not keys and not certificates:
        return None
    return CertificateBackup(authority=storage.path.name, keys=keys, certificates=certificates)


def uses_authority(settings: GlobalOptions, backup: CertificateBackup) -> bool:
    """Return whether a server would serve the certificates of a backup."""
    is_automatic = bool(settings.acme_email) or settings.tls_local
    return is_automatic and get_certificate_storage(settings).path.name == backup.authority


def import_certificates(settings: GlobalOptions, backup: CertificateBackup) -> None:
    """Store certificates in the directory of their CA. A newer certificate from that CA is kept."""
    storage = CertificateStorage(get_certificate_storage(settings).path.with_name(backup.authority))
    replicator = StorageReplicator(storage, wall_time)
    # The local CA of the backup replaces the server's, so the server's certificates are worthless.
    store = replicator.replace_record if "root.key" in backup.keys else replicator.adopt_record
    try:
        replicator.replace_keys({name: key.encode() for name, key in backup.keys.items()})
        for name in filter(SUBJECT_PATTERN.fullmatch, backup.certificates):
            store(name, SubjectRecord(certificate=backup.certificates[name].encode()))
    except CertificateStorageError as error:
        raise BackendError(str(error), code=ErrorCode.STORAGE_ERROR) from None
