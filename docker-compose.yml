# Runs the load balancer, which starts its own replicas. Run `docker compose up`, then `curl http://localhost:5000/rep`.
services:
  lb:
    image: loadbalancer:latest
    pull_policy: never # No registry has this image, so Compose builds it if it is missing.
    build:
      context: .
      dockerfile: Dockerfile.lb
      args:
        BASE_IMAGE: ${BASE_IMAGE:-python:3.13-slim}
    ports:
      # The port is published on loopback only, because any client that reaches /add and /rm can start and stop
      # containers. To serve other machines: LB_PUBLISH=0.0.0.0:80 LB_ADMIN_TOKEN=... docker compose up
      - ${LB_PUBLISH:-127.0.0.1:5000}:5000
      - ${LB_PUBLISH:-127.0.0.1:5000}:5000/udp # for LB_HTTP3; set LB_HTTP3_PORT to the published port
    environment:
      # Options of `loadbalancer serve`, taken from your shell or from a `.env` file.
      LB_FLEET: ${COMPOSE_PROJECT_NAME}
      LB_TLS_CERT: # one value per line
      LB_TLS_KEY: # one value per line
      LB_TLS_LOCAL:
      LB_HTTP_PORT:
      LB_HSTS:
      LB_HTTP3:
      LB_HTTP3_PORT:
      LB_HTTP3_NO_EARLY_DATA:
      LB_ACME_EMAIL:
      LB_ACME_HOST: # one value per line
      LB_ACME_DNS_COMMAND:
      LB_ACME_DNS_TIMEOUT:
      LB_ACME_DIRECTORY:
      LB_ACME_PROFILE:
      LB_ACME_ROOT:
      LB_ACME_FOLDER:
      LB_REPLICAS:
      LB_MAX_REPLICAS:
      LB_TARGET_CONCURRENCY:
      LB_MIN_REPLICAS:
      LB_SCALE_WINDOW:
      LB_PANIC_WINDOW:
      LB_SLEEP_AFTER:
      LB_WAKE_TIMEOUT:
      LB_BACKEND:
      LB_IMAGE:
      LB_PULL:
      LB_COMMAND:
      LB_FOLDER:
      LB_STATIC: # one value per line
      LB_SPA:
      LB_ASSET_PATH: # one value per line
      LB_REPLICA_PORT:
      LB_ENV: # one value per line
      LB_ENV_FILE: # one value per line
      LB_VOLUME: # one value per line
      LB_TMPFS: # one value per line
      LB_READ_ONLY:
      LB_MEMORY:
      LB_CPUS:
      LB_PIDS_LIMIT:
      LB_ENTRYPOINT:
      LB_INIT:
      LB_STOP_SIGNAL:
      LB_USER:
      LB_LABEL: # one value per line
      LB_LOG_OPT: # one value per line
      LB_NETWORK: # one value per line
      LB_PLACEMENT: # one value per line
      LB_SWARM_SECRET: # one value per line
      LB_SWARM_CONFIG: # one value per line
      LB_UPSTREAM:
      LB_UPSTREAM_HOST:
      LB_UPSTREAM_CA:
      LB_UPSTREAM_PROTOCOL:
      LB_STANDBY:
      LB_HEARTBEAT_PATH:
      LB_HEARTBEAT_HOST:
      LB_HEARTBEAT_STATUS:
      LB_HEARTBEAT_GRPC:
      LB_MEMBERS_PATH:
      LB_HEARTBEAT_INTERVAL:
      LB_HEARTBEAT_TIMEOUT:
      LB_MAX_FAIL_COUNT:
      LB_START_TIMEOUT:
      LB_BUILD_COMMAND:
      LB_RELEASE_COMMAND:
      LB_BEFORE:
      LB_BEFORE_TIMEOUT:
      LB_UPDATE_ORDER:
      LB_PROCFILE:
      LB_KEEP_VERSIONS:
      LB_LOG_SIZE:
      LB_LANE:
      LB_WORKERS:
      LB_POLICY:
      LB_WEIGHTS:
      LB_RING:
      LB_LOAD_FACTOR:
      LB_HASH_ON:
      LB_STICKY:
      LB_PRIVATE: # one value per line
      LB_REDIRECT_HOST: # one value per line
      LB_ALLOW: # one value per line
      LB_RATE_LIMIT:
      LB_RATE_BURST:
      LB_BASIC_AUTH: # one value per line
      LB_BASIC_AUTH_FILE:
      LB_FORWARD_AUTH:
      LB_FORWARD_AUTH_HEADER: # one value per line
      LB_FORWARD_AUTH_IGNORES_PATH:
      LB_SKIP_AUTH_PREFLIGHT:
      LB_REQUEST_HEADER: # one value per line
      LB_RESPONSE_HEADER: # one value per line
      LB_ANSWER_HEADER: # the former name of LB_RESPONSE_HEADER
      LB_COMPRESS:
      LB_ERROR_PAGES:
      LB_ADMIN_PATHS:
      LB_ADMIN_LISTEN:
      LB_TRUSTED_PROXIES: # one value per line
      LB_PROXY_PROTOCOL:
      LB_VIA:
      LB_CONNECT_TIMEOUT:
      LB_RESPONSE_TIMEOUT:
      LB_HEAD_TIMEOUT:
      LB_IDLE_TIMEOUT:
      LB_HALF_CLOSE:
      LB_TUNNEL_IDLE_TIMEOUT:
      LB_MAX_HEAD:
      LB_MAX_HEADERS:
      LB_MAX_TARGET:
      LB_MAX_BODY:
      LB_MAX_CONNECTIONS:
      LB_MAX_CLIENT_CONNECTIONS:
      LB_MAX_CONCURRENCY:
      LB_QUEUE_TIMEOUT:
      LB_QUEUE_SIZE:
      LB_EJECT_AFTER:
      LB_EJECT_TIME:
      LB_SLOW_START:
      LB_SKEW_WINDOW:
      LB_DRAIN_TIMEOUT:
      LB_STOP_TIMEOUT:
      LB_ON_EXIT:
      LB_FRESH:
      LB_EMPTY:
      LB_ADMIN_TOKEN:
      LB_WEBHOOK:
      LB_ACCESS_LOG:
      LB_ACCESS_LOG_FILE:
      LB_ACCESS_LOG_FORMAT:
      LB_OTLP:
      LB_TRACE_SAMPLE:
      LB_LOG_LEVEL:
      LB_LOG_FORMAT:
    volumes:
      - /var/run/docker.sock:/var/run/docker.sock
      - certificates:/var/lib/loadbalancer # ACME certificates, static files, logs, and image layers during an upload
    restart: unless-stopped
    # This must exceed --drain-timeout plus --stop-timeout, because the load balancer stops its replicas first.
    stop_grace_period: 60s
    # The same log limits as for replicas, so that an access log cannot fill the disk. Remove them to use Docker's default driver.
    logging:
      driver: json-file
      options: {max-size: 10m, max-file: "3"}
    read_only: true
    tmpfs: [/tmp] # for the admin server's private socket
    security_opt: ["no-new-privileges:true"]
    cap_drop: [ALL]
    # The entrypoint drops all of these before it starts the load balancer.
    cap_add:
      - CHOWN # with DAC_OVERRIDE: to give a root-owned state directory to the unprivileged user
      - DAC_OVERRIDE
      - SETUID # with SETGID and SETPCAP: to switch to that user permanently
      - SETGID
      - SETPCAP
      - KILL # lets an init process forward signals to that user

  # Compose only builds this image; the load balancer starts the containers.
  server:
    image: loadbalancer-server:latest
    pull_policy: never
    build:
      context: .
      dockerfile: Dockerfile.server
      args:
        BASE_IMAGE: ${BASE_IMAGE:-python:3.13-slim}
    deploy:
      replicas: 0

  # The database for `bookings`, reachable only on the replicas' network. server/bookings/fleet.env enables it.
  postgresql:
    image: postgres:17
    profiles: [postgresql]
    environment:
      POSTGRES_USER: bookings
      POSTGRES_PASSWORD: bookings # only the replicas and the load balancer reach it
      POSTGRES_DB: bookings
    volumes:
      - postgresql:/var/lib/postgresql/data
    healthcheck:
      test: [CMD, pg_isready, --host, 127.0.0.1, --username, bookings]
      interval: 5s
      start_period: 30s
    restart: unless-stopped

volumes:
  certificates:
  postgresql:
