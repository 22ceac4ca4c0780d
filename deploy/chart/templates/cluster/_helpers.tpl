{{/* The nodes that form a new cluster. */}}
{{- define "cinderblock.founders" }}["nbd-1","nbd-2","nbd-3"]{{ end }}

{{/*
The nodes that are not removed, with their defaults, as JSON. `lookup` finds nothing without a
connection, as in `helm template`. Each machine then counts as a zone, and none as unknown.
*/}}
{{- define "cinderblock.nodes" }}
{{- $cluster := .Values.cluster }}
{{- $zones := dict }}
{{- range (lookup "v1" "Node" "" "").items }}
  {{- $labels := .metadata.labels | default dict }}
  {{- $_ := set $zones (get $labels "kubernetes.io/hostname") (get $labels $cluster.zoneLabel) }}
{{- end }}
{{- $nodes := dict }}
{{- range $name, $node := $cluster.nodes }}
  {{- if not $node.removed }}
    {{- $machine := $node.machine | default "" }}
    {{- $_ := set $nodes $name (dict
      "machine" $machine
      "hasUnknownMachine" (and $machine $zones (not (hasKey $zones $machine)))
      "zone" (coalesce $node.zone (get $zones $machine) $machine)
      "path" ($node.path | default (printf "/var/lib/cinderblock/%s/%s" $.Release.Namespace $name) | clean)
      "size" ($node.size | default $cluster.size)) }}
  {{- end }}
{{- end }}
{{- toJson $nodes }}
{{- end }}

{{/* Where a node keeps its data. Takes the values of the cluster, and the node. */}}
{{- define "cinderblock.disk" }}
{{- $node := last . }}
{{- $cluster := first . }}
{{- $place := $node.machine | default (printf "%s=%s" $cluster.zoneLabel $node.zone) }}
{{- $place }}:{{ $cluster.storageClass | default $node.path }}, {{ $node.size }}
{{- end }}

{{/* Keeps Helm, Argo CD and Flux from deleting an object. */}}
{{- define "cinderblock.keep" -}}
annotations:
  helm.sh/resource-policy: keep
  argocd.argoproj.io/sync-options: Prune=false,Delete=false
  kustomize.toolkit.fluxcd.io/prune: disabled
{{- end }}

{{/* What all pods of the cluster share. */}}
{{- define "cinderblock.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
priorityClassName: system-cluster-critical
tolerations: {{ toJson .Values.cluster.tolerations }}
{{ include "cinderblock.pullSecrets" . }}
{{- end }}

{{/*
What all their containers share. It ends within `env`. A change of these variables replaces the
pods, unlike a change of a ConfigMap. No probe uses /health, which fails everywhere without a majority.
*/}}
{{- define "cinderblock.container" -}}
image: {{ include "cinderblock.image" (list . "") }}
startupProbe: {httpGet: {path: /livez, port: http}, periodSeconds: 2, failureThreshold: 150}
livenessProbe: {httpGet: {path: /livez, port: http}, timeoutSeconds: 5, failureThreshold: 6}
readinessProbe: {httpGet: {path: /readyz, port: http}, periodSeconds: 2, timeoutSeconds: 3}
envFrom:
  - configMapRef: {name: cinderblock-shards}
  - configMapRef: {name: cinderblock-settings}
env:
  {{- range $name, $value := .Values.cluster.env }}
  - {name: {{ quote $name }}, value: {{ include "cinderblock.text" $value }}}
  {{- end }}
  {{- if .Values.tls }}
  - {name: NBD_TLS, value: /tls}
  - {name: NBDCTL_TLS, value: /tls}
  {{- end }}
{{- end }}

{{/* Spreads the pods of a program over the machines. */}}
{{- define "cinderblock.spread" -}}
topologySpreadConstraints:
  - topologyKey: kubernetes.io/hostname
    maxSkew: 1
    whenUnsatisfiable: ScheduleAnyway
    labelSelector:
      matchLabels: { {{- include "cinderblock.labels" . -}} }
{{- end }}
