{{- range list "privileged" "nonroot" }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: cinderblock-{{ . }}
  labels: {app.kubernetes.io/part-of: cinderblock}
automountServiceAccountToken: false
{{- end }}
{{- if .Capabilities.APIVersions.Has "security.openshift.io/v1" }}
{{- /* OpenShift's default constraint refuses root, and also each other fixed user. */}}
{{- $nonroot := list "cinderblock-nonroot" "cinderblock-csi" "cinderblock-kube" (.Values.backup).serviceAccount }}
{{- range $constraint, $accounts := dict "privileged" (list "cinderblock-privileged") "nonroot-v2" (compact $nonroot) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: cinderblock-scc-{{ $constraint }}
  labels: {app.kubernetes.io/part-of: cinderblock}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: system:openshift:scc:{{ $constraint }}
subjects:
  {{- range $accounts }}
  - {kind: ServiceAccount, name: {{ quote . }}, namespace: {{ quote $.Release.Namespace }}}
  {{- end }}
{{- end }}
{{- end }}
