# Runs all Cinderblock services on one machine:
#
#   docker compose up -d            # docker-compose 1.29 works as well
#   nbdctl attach vol1 --create     # as root; any other NBD client works, too
#   curl http://localhost:8090/api/v1/cluster/health
#
#                       ┌▶ nbd-lb-1 :10810 ┐     ┌ nbd-1-1  nbd-1-2  nbd-1-3   shard 0
#  client ─▶ nbd :10809 ┼▶ nbd-lb-2 :10811 ┼──▶──┤
#                       └▶ nbd-lb-3 :10812 ┘     └ nbd-2-1  nbd-2-2  nbd-2-3   shard 1
#
# Docker forwards a published port to only one container, so the service `nbd` is a proxy for the
# three load balancers. It selects the one with the fewest connections. If no NBD greeting arrives
# in time, it tries the next one. New clients thus avoid dead, frozen and stopping load balancers.
#
# If a load balancer dies, its clients must attach again. If `nbd` dies, all its clients must attach
# again; it restarts within about two seconds. To avoid this risk and the extra hop, attach directly
# to the published port of a load balancer.
#
# All connections are plain. deploy/compose.tls.yaml turns on TLS.
#
# This file supports compose v2 and docker-compose 1.29, so it avoids `name`, `include` and
# `start_interval`. Limits are set on the service: 1.29 has no process limit under `deploy`, and v2
# needs all limits in one place. See docs/DEPLOYMENT.md.

x-image: &image
  image: "${CINDERBLOCK_IMAGE:-cinderblock:dev}"
  build:
    context: .
    dockerfile: deploy/Dockerfile
    target: "${CINDERBLOCK_TARGET:-compiled}"

x-hardened: &hardened
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  logging: &logging
    driver: json-file
    options: {max-size: 10m, max-file: "3"}

# Probes the service from inside its container. Docker waits one interval before the first probe,
# and these waits add up along dependencies. Each probe starts a process.
x-healthcheck: &healthcheck
  test: [CMD, nbdctl, probe, "http://127.0.0.1:8080/health"]
  interval: 3s
  timeout: 3s
  retries: 3
  start_period: 20s

# The cluster and trace settings that all processes share. An empty `JAEGER_AGENT_HOST=` disables
# tracing. OTEL_EXPORTER_OTLP_ENDPOINT selects another collector.
x-environment: &environment
  NBD_SHARDS: '${NBD_SHARDS:-[["nbd-1-1","nbd-1-2","nbd-1-3"],["nbd-2-1","nbd-2-2","nbd-2-3"]]}'
  NBD_CLUSTER_ID: "${NBD_CLUSTER_ID:-}"
  NBD_AUTO_CREATE: "${NBD_AUTO_CREATE:-true}"
  NBD_DEFAULT_SIZE: "${NBD_DEFAULT_SIZE:-1GiB}"
  JAEGER_AGENT_HOST: "${JAEGER_AGENT_HOST-jaeger}"
  OTEL_EXPORTER_OTLP_ENDPOINT: "${OTEL_EXPORTER_OTLP_ENDPOINT:-}"
  OTEL_TRACES_SAMPLER: "${OTEL_TRACES_SAMPLER:-parentbased_traceidratio}"
  OTEL_TRACES_SAMPLER_ARG: "${OTEL_TRACES_SAMPLER_ARG:-0.001}"
  RUST_LOG: "${RUST_LOG:-info}"
  # A replica exits after being isolated from its peers for this time, and Docker restarts it.
  NBD_ISOLATION_EXIT: "${NBD_ISOLATION_EXIT:-60s}"
  # For `docker compose exec SERVICE nbdctl ...`. Replicas and load balancers serve NBD themselves.
  NBDCTL_SERVER: &nbdctl-server http://nbd-control:8080
  NBDCTL_NBD: 127.0.0.1:10809

# Replicas publish only their HTTP port, for health and metrics. A stopping replica transfers
# leadership and writes a checkpoint.
x-replica: &replica
  <<: [*image, *hardened]
  command: [nbd-replica]
  networks: [back]
  healthcheck: *healthcheck
  stop_grace_period: 30s
  pids_limit: 512
  mem_limit: 1g

# After SIGTERM, a load balancer serves clients for 5 s. In-flight requests get another 10 s.
x-balancer: &balancer
  <<: [*image, *hardened]
  command: [nbd-lb]
  networks: [front, back]
  healthcheck: *healthcheck
  depends_on:
    nbd-1-1: {condition: service_healthy}
    nbd-1-2: {condition: service_healthy}
    nbd-1-3: {condition: service_healthy}
    nbd-2-1: {condition: service_healthy}
    nbd-2-2: {condition: service_healthy}
    nbd-2-3: {condition: service_healthy}
  stop_grace_period: 20s
  pids_limit: 512
  mem_limit: 512m

x-balancer-environment: &balancer-environment
  <<: *environment
  NBD_LB_DRAIN_DEADLINE: 5s

services:
  nbd:
    <<: [*image, *hardened]
    command: [nbdctl, balance]
    environment:
      NBD_BALANCE_BACKENDS: nbd-lb-1:10809,nbd-lb-2:10809,nbd-lb-3:10809
      NBD_BALANCE_NBD: 0.0.0.0:10809
      NBD_BALANCE_HTTP: 0.0.0.0:8080
      NBD_BALANCE_DRAIN_DEADLINE: 5s
      NBDCTL_SERVER: *nbdctl-server
      NBDCTL_NBD: 127.0.0.1:10809
    networks: [front]
    ports:
      - "${NBD_BIND:-127.0.0.1}:${NBD_PORT:-10809}:10809"
      - "${NBD_BIND:-127.0.0.1}:${NBD_HTTP_PORT:-8080}:8080"
    healthcheck: *healthcheck
    # `nbd` finds ready load balancers itself. Waiting for their health would cost an interval.
    depends_on:
      nbd-lb-1: {condition: service_started}
      nbd-lb-2: {condition: service_started}
      nbd-lb-3: {condition: service_started}
    stop_grace_period: 10s
    pids_limit: 128
    mem_limit: 256m

  nbd-lb-1:
    <<: *balancer
    environment: {<<: *balancer-environment, NBD_LB_NAME: nbd-lb-1}
    ports:
      - "${NBD_BIND:-127.0.0.1}:${NBD_LB_1_PORT:-10810}:10809"
      - "${NBD_BIND:-127.0.0.1}:${NBD_LB_1_HTTP_PORT:-8081}:8080"
  nbd-lb-2:
    <<: *balancer
    environment: {<<: *balancer-environment, NBD_LB_NAME: nbd-lb-2}
    ports:
      - "${NBD_BIND:-127.0.0.1}:${NBD_LB_2_PORT:-10811}:10809"
      - "${NBD_BIND:-127.0.0.1}:${NBD_LB_2_HTTP_PORT:-8082}:8080"
  nbd-lb-3:
    <<: *balancer
    environment: {<<: *balancer-environment, NBD_LB_NAME: nbd-lb-3}
    ports:
      - "${NBD_BIND:-127.0.0.1}:${NBD_LB_3_PORT:-10812}:10809"
      - "${NBD_BIND:-127.0.0.1}:${NBD_LB_3_HTTP_PORT:-8083}:8080"

  nbd-1-1:
    <<: *replica
    environment: {<<: *environment, NBD_NODE: nbd-1-1}
    volumes: ["nbd-1-1:/data"]
    ports: ["${NBD_BIND:-127.0.0.1}:${NBD_1_1_HTTP_PORT:-8111}:8080"]
  nbd-1-2:
    <<: *replica
    environment: {<<: *environment, NBD_NODE: nbd-1-2}
    volumes: ["nbd-1-2:/data"]
    ports: ["${NBD_BIND:-127.0.0.1}:${NBD_1_2_HTTP_PORT:-8112}:8080"]
  nbd-1-3:
    <<: *replica
    environment: {<<: *environment, NBD_NODE: nbd-1-3}
    volumes: ["nbd-1-3:/data"]
    ports: ["${NBD_BIND:-127.0.0.1}:${NBD_1_3_HTTP_PORT:-8113}:8080"]
  nbd-2-1:
    <<: *replica
    environment: {<<: *environment, NBD_NODE: nbd-2-1}
    volumes: ["nbd-2-1:/data"]
    ports: ["${NBD_BIND:-127.0.0.1}:${NBD_2_1_HTTP_PORT:-8121}:8080"]
  nbd-2-2:
    <<: *replica
    environment: {<<: *environment, NBD_NODE: nbd-2-2}
    volumes: ["nbd-2-2:/data"]
    ports: ["${NBD_BIND:-127.0.0.1}:${NBD_2_2_HTTP_PORT:-8122}:8080"]
  nbd-2-3:
    <<: *replica
    environment: {<<: *environment, NBD_NODE: nbd-2-3}
    volumes: ["nbd-2-3:/data"]
    ports: ["${NBD_BIND:-127.0.0.1}:${NBD_2_3_HTTP_PORT:-8123}:8080"]

  # A further node for the running cluster: `docker compose --profile grow up -d`. This turns on
  # automatic placement for good (docs/GROWTH.md). Give the profile to later commands too.
  nbd-3-1:
    <<: *replica
    profiles: [grow]
    environment:
      <<: *environment
      NBD_JOIN: nbd-1-1:7400,nbd-1-2:7400,nbd-1-3:7400
      NBD_NODE: nbd-3-1
      # A container keeps its name, but not its IP address.
      NBD_ADVERTISE: nbd-3-1
      NBD_NODE_NBD_PORT: "10809"
      NBD_NODE_GRPC_PORT: "7400"
      NBD_NODE_HTTP_PORT: "8080"
    volumes: ["nbd-3-1:/data"]

  # The API has no tokens here, so it ignores NBD_BIND and is published only to this machine.
  nbd-control:
    <<: [*image, *hardened]
    command: [nbd-control]
    environment:
      <<: *environment
      NBD_CONTROL_HTTP: 0.0.0.0:8080
      NBD_CONTROL_STATE_DIR: /data/state
      # The first start creates this file.
      NBD_CONTROL_SEALING_KEY: /data/sealing.key
      NBD_CONTROL_NBD: nbd-lb-1:10809,nbd-lb-2:10809,nbd-lb-3:10809
      NBDCTL_NBD: nbd:10809
      # The host name that other containers use. Clients on the host use localhost.
      NBD_CONTROL_ALLOWED_HOSTS: "${NBD_CONTROL_ALLOWED_HOSTS:-nbd-control}"
      NBD_JAEGER_UI: "${NBD_JAEGER_UI-http://localhost:16686}"
      NBD_GRAFANA_UI: "${NBD_GRAFANA_UI:-}"
    networks: [front, back]
    ports: ["127.0.0.1:${NBD_CONTROL_PORT:-8090}:8080"]
    healthcheck: *healthcheck
    # It must report an outage of the replicas, so it does not wait for their health.
    depends_on:
      nbd-1-1: {condition: service_started}
      nbd-1-2: {condition: service_started}
      nbd-1-3: {condition: service_started}
      nbd-2-1: {condition: service_started}
      nbd-2-2: {condition: service_started}
      nbd-2-3: {condition: service_started}
    volumes: ["nbd-control:/data"]
    stop_grace_period: 15s
    pids_limit: 512
    mem_limit: 1g

  # Traces: http://localhost:16686. Jaeger keeps them only in memory. No service waits for Jaeger.
  jaeger:
    image: jaegertracing/jaeger:2.21.0
    restart: unless-stopped
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    logging: *logging
    networks: [front, back]
    ports: ["127.0.0.1:${JAEGER_PORT:-16686}:16686"]
    mem_limit: 1g

  # Metrics and alerts: http://localhost:9090.
  prometheus:
    image: prom/prometheus:v3.13.5
    restart: unless-stopped
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    logging: *logging
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      - --storage.tsdb.retention.time=7d
    volumes:
      - ./deploy/prometheus/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./deploy/prometheus/alerts.yml:/etc/prometheus/alerts.yml:ro
      - prometheus:/prometheus
    networks: [front, back]
    ports: ["127.0.0.1:${PROMETHEUS_PORT:-9090}:9090"]
    mem_limit: 1g

  # The dashboard: http://localhost:3000. Only with `--profile dashboard`.
  grafana:
    image: grafana/grafana:13.3.3
    profiles: [dashboard]
    restart: unless-stopped
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    logging: *logging
    environment:
      # Anonymous users have read-only access. The port is published only to this machine.
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /var/lib/grafana/dashboards/cinderblock.json
    volumes:
      - ./deploy/grafana/provisioning:/etc/grafana/provisioning:ro
      - ./deploy/grafana/dashboards:/var/lib/grafana/dashboards:ro
      - grafana:/var/lib/grafana
    networks: [front]
    ports: ["127.0.0.1:${GRAFANA_PORT:-3000}:3000"]
    depends_on:
      prometheus: {condition: service_started}
    mem_limit: 512m

# One network is for clients and monitoring. The other isolates the traffic of replicas, which has
# no authentication without TLS. `internal: true` would block their published HTTP ports.
networks:
  front:
  back:

volumes:
  nbd-1-1:
  nbd-1-2:
  nbd-1-3:
  nbd-2-1:
  nbd-2-2:
  nbd-2-3:
  nbd-3-1:
  nbd-control:
  prometheus:
  grafana:
