"""Certificates that come by themselves, from an authority by ACME (RFC 8555), and are renewed.

`by_name` chooses the certificate of a connection, in each process that serves clients. `renewal` orders
certificates, in the control plane. The two share nothing but the `folder`, and so do several load balancers.

The modules, in reading order:

- `parts`: makes the others from the settings.
- `schedule`: when a certificate is ordered, and how the host is proved. Pure.
- `renewal`: orders certificates.
- `authority`: talks ACME.
- `folder`: keeps the files that all load balancers and workers share.
- `by_name`: chooses the certificate of a connection.
- `pem`: reads and makes certificates.
"""
