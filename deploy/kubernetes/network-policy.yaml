# Without TLS, the gRPC port of replicas has no authentication, so only Cinderblock's pods may reach
# it. The HTTP port stays open for probes and scrapers. NBD clients must use the load balancers.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: nbd-replica
  labels: {app.kubernetes.io/part-of: cinderblock}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: nbd-replica}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/part-of: cinderblock}
      ports:
        - {port: grpc}
        - {port: nbd}
    - ports:
        - {port: http}
