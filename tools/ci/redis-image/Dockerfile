# A substitute for redis:8.
FROM debian:trixie-slim
RUN apt-get update -qq && apt-get install -qq --yes --no-install-recommends redis-server >/dev/null && rm -rf /var/lib/apt/lists/*
WORKDIR /data
VOLUME /data
EXPOSE 6379
# The real image has no protected mode, even if its command is replaced.
ENTRYPOINT ["sh", "-c", "exec \"$@\" --protected-mode no", "sh"]
CMD ["redis-server"]
