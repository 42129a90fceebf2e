# What `make` needs; Python packages come from the lock files when the container is created.
FROM python:3.15-slim
RUN apt-get update \
    && apt-get install --yes --no-install-recommends git make nginx-light procps \
    && rm -rf /var/lib/apt/lists/*
