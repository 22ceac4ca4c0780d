# For the Prometheus operator. Alerts and the dashboard rely on the job names and the label `node`.
# The operator adds the label `namespace`, which tells several clusters apart.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: cinderblock
  namespace: cinderblock
  labels: {app.kubernetes.io/part-of: cinderblock}
spec:
  selector:
    matchLabels: {app.kubernetes.io/part-of: cinderblock}
  jobLabel: app.kubernetes.io/name
  podMetricsEndpoints:
    - port: http
      path: /metrics
      interval: 15s
      relabelings:
        - {sourceLabels: [__meta_kubernetes_pod_name], targetLabel: node}
