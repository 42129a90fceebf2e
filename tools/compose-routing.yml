# Lets LB_POLICY, LB_RING and LB_CONFIG name a file in the clone, or in the directory LOADBALANCER_ROUTING_DIR:
#   LB_POLICY=my.py docker compose -f docker-compose.yml -f tools/compose-routing.yml up
services:
  lb:
    # The whole directory is mounted, because a mount of one file goes stale when an editor replaces that file.
    volumes:
      - ${LOADBALANCER_ROUTING_DIR:-.}:/routing:ro
    working_dir: /routing
    environment:
      LB_CONFIG:
      PYTHONSAFEPATH: "1" # Proxy processes must import the image's code, and not the clone's.
