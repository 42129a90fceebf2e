"""The options from which the tests generate a systemd unit."""

OPTIONS = ("--command", 'sh -c "date +%s\nexec app $PORT"', "--port", "80", "--access-log")
