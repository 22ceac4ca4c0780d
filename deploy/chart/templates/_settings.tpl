{{/*
The values whose defaults depend on the installation, as JSON. It also repeats some defaults of
values.yaml, because `helm upgrade --reuse-values` uses those of the installed chart.

Defaults that could stop existing clients apply only to a new installation. Without a connection,
`lookup` finds nothing. Only `tls: auto` then shows that the values are not those of an older chart.
*/}}
{{- define "cinderblock.settings" }}
{{- $namespace := .Release.Namespace }}
{{- $history := (lookup "v1" "ConfigMap" $namespace "cinderblock-history").data | default dict }}
{{- $isAuto := eq (toString .Values.tls) "auto" }}
{{- $isNew := $isAuto }}
{{- if $history }}
  {{- $isNew = eq $history.new "true" }}
{{- else if lookup "v1" "Namespace" "" "kube-system" }}
  {{- $isNew = not (or
    (lookup "v1" "ConfigMap" $namespace "cinderblock-shards")
    (lookup "apps/v1" "DaemonSet" $namespace "nbd-csi-node")) }}
{{- end }}

{{- $driver := .Values.driver }}
{{- $kube := .Values.kube | default dict }}
{{- $hasKube := dig "enabled" true $kube }}
{{- $excludesMachines := omit ($driver.nodeSelector | default dict) "kubernetes.io/os" | empty | not }}
{{- /* A volume keeps its affinity, so new machines need the label even with a wider selector. */}}
{{- $topology := or (eq (get $history "topology") "true") (and $isNew $excludesMachines) }}
{{- /* The snapshotter watches this version. Without it, it would take no snapshots at all. */}}
{{- $hasGroups := and
  (dig "groupSnapshots" true $driver)
  (.Capabilities.APIVersions.Has "snapshot.storage.k8s.io/v1")
  (.Capabilities.APIVersions.Has "groupsnapshot.storage.k8s.io/v1") }}
{{- dict
  "isNew" $isNew
  "restores" ($history.restores | default "" | splitList " " | compact)
  "topology" (dig "topology" $topology $driver)
  "trimInterval" ($driver.trimInterval | default (ternary "24h" "0s" $isNew))
  "driverPort" ($driver.httpPort | default 9819)
  "hasGroupSnapshots" $hasGroups
  "hasKube" $hasKube
  "issuesCertificates" $isAuto
  "createsSecrets" (and $hasKube .Values.cluster.enabled)
  "watchesClaims" (and $hasKube $driver.enabled)
  "deletesPods" (and $hasKube $driver.enabled (dig "deletePods" $isNew $kube))
  "updatesNodes" (and $hasKube .Values.cluster.enabled (dig "updateNodes" true $kube) (dig "deletePods" true $kube))
  "keepsPolicy" (dig "networkPolicy" false $kube)
  | toJson }}
{{- end }}
