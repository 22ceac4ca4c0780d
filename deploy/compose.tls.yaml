# Turns on TLS for all connections of compose.yaml. One setting, in the shell or in .env, selects it:
#
#   COMPOSE_FILE=compose.yaml:deploy/compose.tls.yaml
#
# The service `tls` runs once at each start. The first run creates the CA, and fills one volume for
# each TLS directory, so that a container sees only its own key. The control API also has the CA's
# key, and renews the certificates of all processes. See docs/TLS.md.

x-process: &process
  environment: &environment
    NBD_TLS: /tls
    # For the health check, and for `docker compose exec nbd-control nbdctl ...`.
    NBDCTL_TLS: /tls
    NBDCTL_SERVER: https://nbd-control:8080
  healthcheck:
    test: [CMD, nbdctl, probe, "https://127.0.0.1:8080/health"]
  depends_on:
    tls: {condition: service_completed_successfully}

x-balancer: &balancer
  <<: *process
  volumes: ["tls-balancer:/tls"]

services:
  tls:
    image: "${CINDERBLOCK_IMAGE:-cinderblock:dev}"
    build:
      context: .
      dockerfile: deploy/Dockerfile
      target: "${CINDERBLOCK_TARGET:-compiled}"
    command:
      - nbdctl
      - ca
      - init
      - --if-missing
      - --owner=10001:10001
      - --policy=${NBD_TLS_POLICY:-require}
      - --control=https://nbd-control:8080
      - --host=nbd,nbd-lb-1,nbd-lb-2,nbd-lb-3,nbd-control,${NBD_TLS_HOSTS:-localhost}
    environment:
      NBD_SHARDS: '${NBD_SHARDS:-[["nbd-1-1","nbd-1-2","nbd-1-3"],["nbd-2-1","nbd-2-2","nbd-2-3"]]}'
    # New volumes belong to root. Only root can give them to the user of the other services.
    user: "0:0"
    cap_drop: [ALL]
    cap_add: [CHOWN, DAC_OVERRIDE]
    security_opt: ["no-new-privileges:true"]
    read_only: true
    network_mode: none
    volumes:
      - tls-ca:/tls
      - tls-balancer:/tls/balancer
      - tls-control:/tls/control
      - tls-nbd-1-1:/tls/nbd-1-1
      - tls-nbd-1-2:/tls/nbd-1-2
      - tls-nbd-1-3:/tls/nbd-1-3
      - tls-nbd-2-1:/tls/nbd-2-1
      - tls-nbd-2-2:/tls/nbd-2-2
      - tls-nbd-2-3:/tls/nbd-2-3
      - tls-nbd-3-1:/tls/nbd-3-1

  nbd: *balancer
  nbd-lb-1: *balancer
  nbd-lb-2: *balancer
  nbd-lb-3: *balancer

  nbd-1-1: {<<: *process, volumes: ["tls-nbd-1-1:/tls"]}
  nbd-1-2: {<<: *process, volumes: ["tls-nbd-1-2:/tls"]}
  nbd-1-3: {<<: *process, volumes: ["tls-nbd-1-3:/tls"]}
  nbd-2-1: {<<: *process, volumes: ["tls-nbd-2-1:/tls"]}
  nbd-2-2: {<<: *process, volumes: ["tls-nbd-2-2:/tls"]}
  nbd-2-3: {<<: *process, volumes: ["tls-nbd-2-3:/tls"]}
  # This node joins later, and needs its certificate first:
  #   docker compose run --rm tls nbdctl ca issue node nbd-3-1 --host nbd-3-1 --owner 10001:10001
  nbd-3-1: {<<: *process, volumes: ["tls-nbd-3-1:/tls"]}

  nbd-control:
    <<: *process
    environment: {<<: *environment, NBD_CONTROL_CA: /ca}
    volumes: ["tls-control:/tls", "tls-ca:/ca"]

  # Prometheus runs as another user, so it can read the CA's certificate but no key.
  prometheus:
    volumes:
      - ./deploy/prometheus/prometheus-tls.yml:/etc/prometheus/prometheus.yml:ro
      - tls-balancer:/tls:ro

volumes:
  tls-ca:
  tls-balancer:
  tls-control:
  tls-nbd-1-1:
  tls-nbd-1-2:
  tls-nbd-1-3:
  tls-nbd-2-1:
  tls-nbd-2-2:
  tls-nbd-2-3:
  tls-nbd-3-1:
