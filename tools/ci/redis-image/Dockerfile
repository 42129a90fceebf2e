# A substitute for redis:8.
FROM debian:trixie-slim
RUN apt-get update -qq && apt-get install -qq --yes --no-install-recommends redis-server >/dev/null && rm -rf /var/lib/apt/lists/*
WORKDIR /data
VOLUME /data
EXPOSE 6379
CMD ["redis-server", "--protected-mode", "no"]
