"""Telemetry: logs, traces, metrics and events.

The modules, in reading order:

- `logs`: structured logging setup.
- `text_log`: words a log record for people. No I/O.
- `log_stream`: non-blocking output to standard error.
- `throttled_log`: rate limiting for log lines that clients can trigger.
- `repeated_warnings`: counts a warning that keeps repeating.
- `request_record`: the per-request data behind the access log and traces.
- `access_log`: formats access log lines.
- `access_log_file`: buffered output for the access log.
- `line_writer`: the line writer and writer thread that both logs use.
- `spans`: builds OpenTelemetry spans.
- `span_exporter`: exports spans over OTLP.
- `metrics`: the Prometheus metrics of `/lb/metrics`.
- `counters`: counters for connections, bytes, retries and event loop lag.
- `request_counters`: the compiled part of `metrics` and `counters`.
- `paths`: extracts a request's path and masks its IDs, for reports.
- `rates`: recent request rates and latencies. No I/O.
- `event_stream`: the event stream of `/lb/events`.
- `webhook`: delivers events to a webhook.
- `chat`: turns events into messages for Slack and Discord.
- `flood_limit`: limits how often a chat hears about one subject. No I/O.
"""
