# Runs the load balancer, which starts its own replicas. Run `docker compose up`, then `curl http://localhost:5000/rep`.
services:
  lb:
    # The images are tagged with the project's name, so that each clone runs its own code. A build also moves `latest`.
    image: loadbalancer:${LOADBALANCER_TAG:-${COMPOSE_PROJECT_NAME}}
    pull_policy: never # No registry has this image, so Compose builds it if it is missing.
    build:
      context: .
      dockerfile: Dockerfile.lb
      tags: ["loadbalancer:latest"]
      args:
        BASE_IMAGE: ${BASE_IMAGE:-python:3.15-slim}
        # For production, set this to 1 in `.env`. The build then takes minutes, and a request half the CPU time.
        LOADBALANCER_COMPILE: ${LOADBALANCER_COMPILE:-0}
    ports:
      # To serve other machines, which may then add and remove a sample's replicas: LB_PUBLISH=0.0.0.0:80 docker compose up
      - ${LB_PUBLISH:-127.0.0.1:5000}:5000
      - ${LB_PUBLISH:-127.0.0.1:5000}:5000/udp # for LB_HTTP3; set LB_HTTP3_PORT to the published port
    # Every option of `loadbalancer serve` can be set as an LB_… variable, in your shell or in a `.env` file.
    extends:
      file: tools/compose-variables.yml
      service: lb
    environment:
      # The env files in server/ set the suffix, so that each sample has its own saved state.
      LB_FLEET: ${COMPOSE_PROJECT_NAME}${FLEET_SUFFIX:-}
      # The log is text while only the samples run, and JSON for your own application. LB_LOG_FORMAT overrides both.
      LOADBALANCER_TEXT_FOR_SAMPLES: "1"
      LOADBALANCER_COMMAND_PREFIX: docker compose exec lb # for the commands that the log suggests
      # `up --build` deploys a new build of this image, and `down -v` resets a fleet that has run only a sample.
      LOADBALANCER_BUILT_IMAGE: loadbalancer-server:latest
      # This image takes its place if another clone has built it last.
      LOADBALANCER_PROJECT_IMAGE: loadbalancer-server:${LOADBALANCER_TAG:-${COMPOSE_PROJECT_NAME}}
      # The health check waits until the replicas serve, and fails if they cannot. So does `up --wait`.
      LOADBALANCER_START_FILE: /tmp/loadbalancer.start
    healthcheck:
      timeout: 10m
      start_period: 1s
    volumes:
      - ${LOADBALANCER_DOCKER_SOCKET:-/var/run/docker.sock}:/var/run/docker.sock # rootless Docker has another path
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
    # SELinux would deny access to the socket. The entrypoint forbids new privileges, because Docker from Snap cannot
    # start a container that has the option for it.
    security_opt: ["label=disable"]
    cap_drop: [ALL]
    # The entrypoint drops all of these before it starts the load balancer.
    cap_add:
      - CHOWN # with DAC_OVERRIDE: to give a root-owned state directory to the unprivileged user
      - DAC_OVERRIDE
      - SETUID # with SETGID and SETPCAP: to switch to that user permanently
      - SETGID
      - SETPCAP
      - KILL # lets an init process forward signals to that user

  # Compose only builds this image; the load balancer starts the containers. Those of `--scale server=N` get no
  # requests, so use /add or LB_REPLICAS instead. The replicas are labeled with this service's name, so that
  # `down --remove-orphans` finds them after the load balancer was killed.
  server:
    image: loadbalancer-server:${LOADBALANCER_TAG:-${COMPOSE_PROJECT_NAME}}
    pull_policy: never
    build:
      context: .
      dockerfile: Dockerfile.server
      tags: ["loadbalancer-server:latest"]
      args:
        BASE_IMAGE: ${BASE_IMAGE:-python:3.15-slim}
    deploy:
      replicas: 0

  # The benchmark: `docker compose run --rm load --concurrency 10000`. It uses the project's network, because
  # Docker's forwarder for the published port may not survive so many connections.
  load: &tool
    image: loadbalancer:${LOADBALANCER_TAG:-${COMPOSE_PROJECT_NAME}}
    pull_policy: never
    profiles: [load]
    # There is no `depends_on`, because Compose would recreate a load balancer that was started with other variables.
    entrypoint: [python, -m, analysis, requests-per-replica]
    environment:
      LB_URL: http://lb:5000
      LB_ADMIN_TOKEN: # for the metrics, which have the counts by replica
    healthcheck:
      disable: true
    user: "65532"
    read_only: true
    cap_drop: [ALL]

  # The interactive client of the sample service that is running: `docker compose run --rm client ratings`.
  client:
    <<: *tool
    profiles: [client]
    entrypoint: [loadbalancer, client]
    environment:
      LB_URL: http://lb:5000

  # `docker compose run --rm clean` stops this project's samples, and removes their state and their data.
  clean:
    <<: *tool
    profiles: [clean]
    entrypoint: [python, -m, loadbalancer.samples.cleanup]
    environment:
      XDG_STATE_HOME: /tmp # It mounts none of the project's volumes, so that it can remove them.
    network_mode: none
    user: root # the owner of the socket
    security_opt: ["label=disable"]
    volumes:
      - ${LOADBALANCER_DOCKER_SOCKET:-/var/run/docker.sock}:/var/run/docker.sock

  # The database for `bookings`, reachable only on the replicas' network. server/bookings/fleet.env enables it.
  postgresql:
    image: postgres:17
    profiles: [postgresql]
    attach: false # Its output would bury the load balancer's. To read it, run `docker compose logs postgresql`.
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
