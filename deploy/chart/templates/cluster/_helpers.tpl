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
      "hasDefaultPath" (not (or $node.path $cluster.storageClass))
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
{{ include "cinderblock.pullSecrets" . }}
{{- end }}

{{/*
What all their containers share. It ends within `env`. A change of these variables replaces the
pods, unlike a change of a ConfigMap.
*/}}
{{- define "cinderblock.container" -}}
image: {{ include "cinderblock.image" (list . "") }}
{{ include "cinderblock.probes" . }}
envFrom:
  - configMapRef: {name: cinderblock-shards}
  - configMapRef: {name: cinderblock-settings}
env:
  - {name: NBD_MACHINE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
  {{- range $name, $value := .Values.cluster.env }}
  - {name: {{ quote $name }}, value: {{ include "cinderblock.text" $value }}}
  {{- end }}
  {{- if .Values.tls }}
  - {name: NBD_TLS, value: /tls}
  - {name: NBDCTL_TLS, value: /tls}
  {{- $isNew := (include "cinderblock.settings" . | fromJson).isNew }}
  {{- if and $isNew (not (hasKey (.Values.cluster.env | default dict) "NBD_HIDE_VOLUME_NAMES")) }}
  - {name: NBD_HIDE_VOLUME_NAMES, value: "true"}
  {{- end }}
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

{{/*
Forbids that one machine gets all pods of a Deployment. Takes the root, the program and its
values. Any two machines satisfy this rule, so a full, drained or lost third one blocks no update.
*/}}
{{- define "cinderblock.spreadStrictly" }}
{{- $values := last . }}
{{- $machines := dict }}
{{- range include "cinderblock.nodes" (first .) | fromJson }}
  {{- $_ := set $machines (.machine | default .zone) true }}
{{- end }}
{{- $isPinned := hasKey ($values.nodeSelector | default dict) "kubernetes.io/hostname" }}
{{- if and (gt (len $machines) 1) (gt (int $values.count) 1) (not $isPinned) -}}
topologySpreadConstraints:
  - topologyKey: kubernetes.io/hostname
    maxSkew: {{ sub $values.count 1 }}
    minDomains: 2
    whenUnsatisfiable: DoNotSchedule
    labelSelector:
      matchLabels: { {{- include "cinderblock.labels" (index . 1) -}} }
    matchLabelKeys: [pod-template-hash]
# Prefers an even spread. `kubectl apply` and Helm 3 would merge a second constraint.
affinity:
  podAntiAffinity:
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        podAffinityTerm:
          topologyKey: kubernetes.io/hostname
          labelSelector: {matchLabels: *labels}
          matchLabelKeys: [pod-template-hash]
{{- else }}
{{- include "cinderblock.spread" (index . 1) }}
{{- end }}
{{- end }}

{{/* Values for a first installation, with a node on each usable machine. */}}
{{- define "cinderblock.suggestion" }}
{{- $first := dict }}
{{- $machines := list }}
{{- range (lookup "v1" "Node" "" "").items }}
  {{- $labels := .metadata.labels | default dict }}
  {{- $machine := get $labels "kubernetes.io/hostname" }}
  {{- $isUsable := and $machine (eq (get $labels "kubernetes.io/os") "linux") (not .spec.unschedulable) }}
  {{- range .spec.taints }}
    {{- /* A new machine is not ready for a moment. */}}
    {{- $isUsable = and $isUsable (or (eq .effect "PreferNoSchedule") (eq .key "node.kubernetes.io/not-ready")) }}
  {{- end }}
  {{- if $isUsable }}
    {{- $machines = append $machines $machine }}
    {{- $_ := merge $first (dict (get $labels $.Values.cluster.zoneLabel | default $machine) $machine) }}
  {{- end }}
{{- end }}
{{- /* The first three nodes hold all data at first, so they get different zones. */}}
{{- $machines = concat (values $first | sortAlpha) $machines | uniq | default (list "MACHINE-1" "MACHINE-2" "MACHINE-3") }}
tls: auto
cluster:
  {{- $isTrial := lt (len $machines) 3 }}
  {{- if $isTrial }}
  # Only for a trial: fewer than three machines have Linux and no taint.
  {{- $machines = slice (concat $machines $machines $machines) 0 3 }}
  {{- else if and $first (lt (len $first) 3) }}
  zoneLabel: kubernetes.io/hostname
  {{- end }}
  nodes:
    {{- range $index, $machine := $machines }}
    nbd-{{ add1 $index }}: {machine: {{ quote $machine }}{{ if $isTrial }}, zone: trial-{{ add1 $index }}{{ end }}}
    {{- end }}
{{- end }}
