# The settings that all processes share. NBD_SHARDS lists the replicas of each shard as POD.SERVICE,
# which is both the host name and the node name. Never change the number of shards or the order of a
# shard's replicas.
apiVersion: v1
kind: ConfigMap
metadata:
  name: cinderblock
  labels: {app.kubernetes.io/part-of: cinderblock}
data:
  NBD_SHARDS: '[["nbd-1-1.nbd-1","nbd-1-2.nbd-1","nbd-1-3.nbd-1"],["nbd-2-1.nbd-2","nbd-2-2.nbd-2","nbd-2-3.nbd-2"]]'
  NBD_CLUSTER: cinderblock
  NBD_AUTO_CREATE: "false"
  NBD_DEFAULT_SIZE: 1GiB
  NBD_LOG_FORMAT: json
  # The OTLP/gRPC endpoint of Jaeger or another collector. An empty value disables tracing.
  OTEL_EXPORTER_OTLP_ENDPOINT: ""
  OTEL_TRACES_SAMPLER: parentbased_traceidratio
  OTEL_TRACES_SAMPLER_ARG: "0.001"
  # For `kubectl exec POD -- nbdctl ...`.
  NBDCTL_SERVER: http://nbd-control
  NBDCTL_NBD: nbd:10809
