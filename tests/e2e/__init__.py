"""End-to-end tests, grouped by feature. They need no Docker Engine and no browser."""
