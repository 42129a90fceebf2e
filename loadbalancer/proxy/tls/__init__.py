"""Loads certificates, and selects one for each TLS connection. `platform.certificates` orders them.

The modules, in reading order:

- `context`: key pairs and TLS server contexts.
- `certificate`: subjects, validity periods and challenge types. No I/O.
- `order_attempts`: the stored record of failed orders. No I/O.
- `pem`: parses and creates certificates and keys.
- `storage`: the storage directory.
- `cache`: the last valid certificate from each file.
- `sni`: selects the certificate for a connection.
- `selection`: builds the selector from the settings.
"""
