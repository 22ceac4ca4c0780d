{{- if .Values.cluster.enabled }}
{{- $founders := include "cinderblock.founders" . }}
{{- $names := include "cinderblock.nodes" . | fromJson | keys | sortAlpha }}
# The shards at the first start. They belong to the data, so they never change, and outlast the release.
apiVersion: v1
kind: ConfigMap
metadata:
  name: cinderblock-shards
  labels: {app.kubernetes.io/part-of: cinderblock}
  {{- include "cinderblock.keep" . | nindent 2 }}
immutable: true
data:
  NBD_SHARDS: '[{{ print $founders "," | repeat (int .Values.cluster.shards) | trimSuffix "," }}]'
---
# Processes need these settings only when they start. A new node thus restarts no other pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: cinderblock-settings
  labels: {app.kubernetes.io/part-of: cinderblock}
  annotations: {cinderblock/tls: {{ quote .Values.tls }}}
data:
  {{- if ne (toJson $names) $founders }}
  NBD_JOIN: {{ join ":7400," $names }}:7400
  {{- end }}
  NBD_CLUSTER_ID: {{ quote .Values.cluster.id }}
  NBD_AUTO_CREATE: "false"
  NBD_LOG_FORMAT: json
{{- end }}
