{{- if .Values.cluster.enabled }}
# Without TLS, gRPC and NBD have no authentication. HTTP stays open for probes and scrapers.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: nbd-replica
  labels: &labels { {{- include "cinderblock.labels" "nbd-replica" -}} }
spec:
  podSelector: {matchLabels: *labels}
  ingress:
    - ports: [{port: http}]
    - from:
        - podSelector: {matchLabels: {app.kubernetes.io/part-of: cinderblock}}
{{- with .Values.cluster.clientNetworks }}
---
# Devices connect from the network of their machine, which no pod selector matches.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: nbd-lb
  labels: &labels { {{- include "cinderblock.labels" "nbd-lb" -}} }
spec:
  podSelector: {matchLabels: *labels}
  ingress:
    - ports: [{port: http}]
    - from:
        - podSelector: {matchLabels: {app.kubernetes.io/part-of: cinderblock}}
        {{- range . }}
        - ipBlock: {cidr: {{ quote . }}}
        {{- end }}
{{- end }}
{{- end }}
{{- if (.Values.kube).networkPolicy }}
---
# It owns the policy that nbd-kube keeps. Kubernetes thus deletes that policy with this object.
apiVersion: v1
kind: ConfigMap
metadata:
  name: nbd-machines
  labels: {app.kubernetes.io/part-of: cinderblock}
{{- end }}
