"""TLS certificates: automatic issuance and renewal, manual certificates, and status reporting.

The control plane orders certificates, and each serving process selects one per connection. The processes
share nothing but the storage directory. `platform.standby.certificates` keeps the directories of a fleet
equal.

The modules, in reading order:

- `schedule`: decides when to order a certificate, and with which challenge. No I/O.
- `status`: derives the status of a certificate. No I/O.
- `peers`: the interface to the other load balancers of the fleet.
- `renewal`: orders and renews certificates.
- `acme_client`: obtains certificates through ACME (RFC 8555).
- `dns_hook`: publishes DNS-01 challenges through the user's program.
- `local_ca`: issues certificates from a local CA.
- `replication`: merges the storage directories of two load balancers.
- `manual_certificates`: loads the user's certificate files.
- `manager`: reports all certificates as a list, as metrics and as events.
- `setup`: builds these components from the settings.

The **subject** of a certificate is what it is ordered for: one hostname, one wildcard, or a comma-separated
list of all IP addresses. The addresses share one certificate, because a client that connects by address sends
no SNI.
"""
