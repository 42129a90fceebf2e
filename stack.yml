# Docker Swarm stack: a load balancer on every manager, three replicas across the nodes, and one port on every node.
#   docker stack deploy -c stack.yml lb     then curl http://ANY-NODE:5000/rep
#   docker stack rm lb                      removes the replicas as well
# The nodes need both images: see docs/guides/swarm-and-failover.md.
version: "3.8"

services:
  lb:
    image: ${LB_OWN_IMAGE:-loadbalancer:latest}
    ports:
      - target: 5000
        published: ${LB_PUBLISH:-5000}
        mode: ${LB_PUBLISH_MODE:-ingress} # `host` preserves client addresses, but listens only on the managers
    environment:
      # Any option of `loadbalancer serve` may be added here.
      LB_BACKEND: swarm
      LB_FLEET: '{{index .Service.Labels "com.docker.stack.namespace"}}'
      LB_STANDBY: "true" # one load balancer leads, and the others stand by
      LB_ON_EXIT: keep # replicas keep running while the load balancer is updated
      LB_REPLICAS:
      LB_IMAGE:
      LB_COMMAND:
      LB_REPLICA_PORT:
      LB_ENV: # one value per line
      LB_PLACEMENT: # one value per line
      LB_HEARTBEAT_PATH:
      LB_HEARTBEAT_PORT:
      LB_ADMIN_TOKEN: # for commands on other machines; the load balancers otherwise generate one
      LB_ADMIN_GUESTS:
      LB_METRICS_TOKEN:
      LB_ACME_EMAIL:
      LB_ACME_HOST: # one value per line
      LB_ACME_DIRECTORY:
    networks: [replicas]
    volumes:
      - ${LB_DOCKER_SOCKET:-/var/run/docker.sock}:/var/run/docker.sock
      - certificates:/var/lib/loadbalancer # ACME certificates, static files and logs; each manager has its own
      - type: tmpfs # for the admin server's private socket
        target: /tmp
    deploy:
      mode: global # a stack that runs a fixed number cannot switch in place: see the guide
      placement:
        constraints: [node.role == manager] # worker nodes reject the API calls that the load balancer needs
      update_config:
        order: stop-first
    # Swarm stops an unhealthy task, so the check must tolerate a busy machine.
    healthcheck:
      interval: 5s
      timeout: 30s
      retries: 6
      start_period: 24h # ends with the first success, which may have to wait for a pull or a migration
    init: true # forwards SIGTERM even while the program is starting
    stop_grace_period: 60s
    # The same log limits as for replicas, so that an access log cannot fill the disk. Remove them to use Docker's default driver.
    logging:
      driver: json-file
      options: {max-size: 10m, max-file: "3"}
    read_only: true
    cap_drop: [ALL]
    # The entrypoint drops all of these before it starts the load balancer.
    cap_add:
      - CHOWN # with DAC_OVERRIDE: to give a root-owned state directory to the unprivileged user
      - DAC_OVERRIDE
      - SETUID # with SETGID and SETPCAP: to switch to that user permanently
      - SETGID
      - SETPCAP
      - KILL # lets an init process forward signals to that user

volumes:
  certificates:

networks:
  replicas:
    driver: overlay
    attachable: true
