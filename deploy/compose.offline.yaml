# For machines without an image registry: omits the services that cannot be built locally.
#
#   COMPOSE_FILE=compose.yaml:deploy/compose.offline.yaml CINDERBLOCK_TARGET=prebuilt \
#     JAEGER_AGENT_HOST= docker-compose up -d --build
#
# First put static programs into deploy/dist (docs/internals/CONTRIBUTING.md). `up` ignores services
# whose profile is not selected. Paths are relative to the directory of the first compose file.
services:
  jaeger:
    profiles: [registry]
  # Compose merges profiles, so Grafana stays in `dashboard`. It needs Prometheus there too.
  prometheus:
    profiles: [registry, dashboard]
  grafana:
    profiles: [registry, dashboard]
