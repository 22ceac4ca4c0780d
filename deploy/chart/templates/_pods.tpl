{{/* The metadata of a pod, below the anchor `labels`. Takes the values of its workload. */}}
{{- define "cinderblock.podMetadata" -}}
metadata: {labels: *labels{{ with .podAnnotations }}, annotations: {{ toJson . }}{{ end }}}
{{- end }}

{{/*
Where a pod may run. Takes `root`, and the `values` of its workload. Optional are a `selector` that
these values cannot override, and the `seconds` after which the pod leaves a lost machine.
*/}}
{{- define "cinderblock.placement" }}
{{- $given := concat (.values.tolerations | default list) (.root.Values.cluster.tolerations | default list) }}
{{- $keys := list }}
{{- range $given }}{{ $keys = append $keys .key }}{{ end }}
{{- $selector := merge dict (.selector | default dict) (.values.nodeSelector | default dict) -}}
nodeSelector: {{ merge $selector (dict "kubernetes.io/os" "linux") | toJson }}
tolerations:
  {{- /* Kubernetes uses the first match, so a toleration of all taints must come later. */}}
  {{- range list "node.kubernetes.io/not-ready" "node.kubernetes.io/unreachable" }}
  {{- if and $.seconds (not (has . $keys)) }}
  - {key: {{ . }}, operator: Exists, effect: NoExecute, tolerationSeconds: {{ $.seconds }}}
  {{- end }}
  {{- end }}
  {{- /* Only a running cluster can free the space of volumes. */}}
  - {key: node.kubernetes.io/disk-pressure, operator: Exists, effect: NoSchedule}
  {{- range $given }}
  - {{ toJson . }}
  {{- end }}
{{- end }}

{{/*
The service account of a pod that never calls Kubernetes. Takes the root, and `privileged` or
`nonroot`. An older installation keeps `default`, which may hold its pull secrets or a cloud role.
*/}}
{{- define "cinderblock.account" }}
{{- $root := first . }}
{{- $isNew := (include "cinderblock.settings" $root | fromJson).isNew }}
{{- $isOpenShift := $root.Capabilities.APIVersions.Has "security.openshift.io/v1" }}
{{- or $isNew $isOpenShift | ternary (print "cinderblock-" (last .)) "default" }}
{{- end }}

{{/* The resources of a small container. Takes the given ones. */}}
{{- define "cinderblock.resources" -}}
resources: {{ . | default (dict "requests" (dict "cpu" "10m" "memory" "32Mi")) | toJson }}
{{- end }}

{{/* Stops the only pod, and starts the next. `Recreate` would wait forever for a lost machine. */}}
{{- define "cinderblock.single" -}}
replicas: 1
strategy:
  type: RollingUpdate
  rollingUpdate: {maxUnavailable: 1, maxSurge: 0}
{{- end }}

{{/* No probe uses /health, which fails everywhere without a majority. */}}
{{- define "cinderblock.probes" -}}
startupProbe: {httpGet: {path: /livez, port: http}, periodSeconds: 2, failureThreshold: 150}
livenessProbe: {httpGet: {path: /livez, port: http}, timeoutSeconds: 5, failureThreshold: 6}
readinessProbe: {httpGet: {path: /readyz, port: http}, periodSeconds: 2, timeoutSeconds: 3}
{{- end }}
