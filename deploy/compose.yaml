# Three nodes and Prometheus on one host, to try Octopii. In the project's directory, run:
#
#   docker compose -f deploy/compose.yaml up --build
#
# Then open http://127.0.0.1:8001/ for the status page and http://127.0.0.1:9090/ for Prometheus, and try a command:
#
#   docker compose -f deploy/compose.yaml exec node1 octopii kv put color blue
#
# The nodes have no TLS, so whoever reaches their ports is an administrator. Only this host reaches those below. For
# several hosts, see docs/operations.md.

name: octopii

x-node: &node
  image: octopii
  pull_policy: never
  # Each node finds its own entry by its host name.
  command: >-
    serve --members node1:5001,node2:5001,node3:5001 --bind 0.0.0.0:5001 --data-dir /var/lib/octopii/node
    --http 0.0.0.0:8001 --insecure --insecure-views
  environment:
    OCTOPII_CLUSTER: node1:5001,node2:5001,node3:5001
  restart: on-failure
  # The setting stop_timeout, plus 15 seconds.
  stop_grace_period: 75s

services:
  node1:
    <<: *node
    # Only this service builds the image. Several builds of one name would conflict.
    build:
      context: ..
      dockerfile: deploy/Dockerfile
    pull_policy: build
    hostname: node1
    ports: ["127.0.0.1:8001:8001"]
    volumes: ["node1:/var/lib/octopii"]
  node2:
    <<: *node
    hostname: node2
    ports: ["127.0.0.1:8002:8001"]
    volumes: ["node2:/var/lib/octopii"]
  node3:
    <<: *node
    hostname: node3
    ports: ["127.0.0.1:8003:8001"]
    volumes: ["node3:/var/lib/octopii"]
  prometheus:
    image: prom/prometheus
    command: --config.file=/etc/prometheus/prometheus.yml
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./alerts.yml:/etc/prometheus/alerts.yml:ro

volumes:
  node1:
  node2:
  node3:
