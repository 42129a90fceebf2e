"""Reads the logs of containers, and attaches to their standard streams.

The modules, in reading order:

- `logs`: reads container logs line by line.
- `log_feed`: follows a log with its timestamps, for the log archive.
- `job_streams`: attaches to the standard streams of a job.
- `exec_streams`: runs a command inside a replica's container.
"""
