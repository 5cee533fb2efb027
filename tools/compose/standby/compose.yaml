# A standby for the cluster in ../three/compose.yaml: pass both files to Compose. docs/guides/containers.md explains
# how to add it to the cluster, and how to run it on another host.

services:
  zue4:
    image: localhost/zue-server:latest
    restart: unless-stopped
    stop_grace_period: 30s
    # Whether a node votes is stored in its log, so these settings stay valid after a switch or a promotion.
    environment:
      ZUE_JOIN: "4"
      ZUE_ADVERTISE: zue4:9000
      ZUE_EXTERNAL_LISTEN: "9092"
      ZUE_EXTERNAL_ADVERTISE: 127.0.0.1:9095
    ports: ["127.0.0.1:9095:9092"]
    volumes: ["data4:/var/lib/zue"]
    # A standby is unhealthy until it is added, and while it is cut off. Do not restart it for that reason.
    healthcheck:
      test: [CMD, zue-server, health]
      interval: 5s
      start_period: 5m

volumes:
  data4:
