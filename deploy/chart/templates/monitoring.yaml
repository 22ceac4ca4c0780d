{{- if (.Values.monitoring).enabled }}
{{- $labels := merge (dict "app.kubernetes.io/part-of" "cinderblock") (.Values.monitoring.labels | default dict) }}
# Alerts and the dashboard rely on the job names and the label `node`.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: cinderblock
  labels: {{ toJson $labels }}
spec:
  selector:
    matchLabels: {app.kubernetes.io/part-of: cinderblock}
  jobLabel: app.kubernetes.io/name
  podMetricsEndpoints:
    - port: http
      interval: 15s
      relabelings:
        - {sourceLabels: [__meta_kubernetes_pod_name], targetLabel: node}
        - {sourceLabels: [__meta_kubernetes_pod_label_cinderblock_node], regex: (.+), targetLabel: node}
    # The driver's node pod declares no port.
    - interval: 15s
      relabelings:
        - action: keep
          sourceLabels:
            - __meta_kubernetes_pod_label_app_kubernetes_io_name
            - __meta_kubernetes_pod_container_name
          regex: nbd-csi-node;nbd-csi
        - sourceLabels: [__meta_kubernetes_pod_host_ip]
          targetLabel: __address__
          replacement: "${1}:{{ (include "cinderblock.settings" . | fromJson).driverPort }}"
        - {sourceLabels: [__meta_kubernetes_pod_node_name], targetLabel: node}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: cinderblock
  labels: {{ toJson $labels }}
spec:
  groups:
    {{- range (.Files.Get "files/alerts.yml" | fromYaml).groups | required "the chart lacks files/alerts.yml: use its package, or a whole checkout" }}
    {{- /* Without a cluster, the other groups would report that its processes are missing. */}}
    {{- if or $.Values.cluster.enabled (eq .name "cinderblock-kubernetes") }}
    {{- list . | toYaml | nindent 4 }}
    {{- end }}
    {{- end }}
{{- if .Values.cluster.enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: cinderblock-dashboard
  labels: {{ merge dict $labels (dict "grafana_dashboard" "1") | toJson }}
data:
  cinderblock.json: {{ .Files.Get "files/dashboard.json" | toJson }}
{{- end }}
{{- end }}
