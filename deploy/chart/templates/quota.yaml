{{- if contains "-gke" .Capabilities.KubeVersion.Version }}
# Outside kube-system, GKE admits critical pods only if a quota covers them.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: cinderblock-critical-pods
  labels: {app.kubernetes.io/part-of: cinderblock}
spec:
  hard: {pods: 100k}
  scopeSelector:
    matchExpressions:
      - scopeName: PriorityClass
        operator: In
        values: [system-cluster-critical, system-node-critical]
{{- end }}
