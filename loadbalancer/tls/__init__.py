"""TLS certificates: automatic issuance and renewal, manual certificates, and status reporting.

The control plane orders certificates, and each serving process selects one per connection. The processes
share nothing but the storage directory. `standby.certificates` keeps the directories of a fleet equal.

The modules, in reading order:

- `context`: key pairs and TLS server contexts.
- `certificate`: subjects, validity periods and challenge types. No I/O.
- `order_attempts`: the stored record of failed orders. No I/O.
- `schedule`: decides when to order a certificate and with which challenge. No I/O.
- `status`: derives the status of a certificate. No I/O.
- `pem`: parses and creates certificates and keys.
- `storage`: the storage directory.
- `cache`: the last valid certificate from each file.
- `sni`: selects the certificate for a connection.
- `selection`: builds the selector from the settings.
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
