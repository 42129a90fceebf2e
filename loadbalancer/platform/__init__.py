"""The platform: deployments, projects, jobs, backups, certificates and failover, built on the core.

The core never imports this package. `docs/architecture.md` describes its subpackages.
"""
