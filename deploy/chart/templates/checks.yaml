{{- /* Refuses values that the schema cannot judge, before Helm changes anything. */}}
{{- $cluster := .Values.cluster }}
{{- $driver := .Values.driver }}

{{- if not .Values.image.repository }}
  {{- fail "image.repository is empty: run `cargo xtask dist --push REGISTRY` and install the chart from there, or name your images" }}
{{- end }}
{{- if not (or $cluster.enabled $driver.enabled) }}
  {{- fail "there is nothing to install: set cluster.enabled or driver.enabled" }}
{{- end }}
{{- if and $cluster.enabled (or $driver.server $driver.nbd) }}
  {{- fail "driver.server and driver.nbd name another cluster: remove them, or set cluster.enabled=false" }}
{{- end }}
{{- if not (or $cluster.enabled (and $driver.server $driver.nbd)) }}
  {{- fail "the driver has no cluster: set driver.server and driver.nbd" }}
{{- end }}
{{- with include "cinderblock.settings" . | fromJson }}
  {{- if and .issuesCertificates (not .createsSecrets) }}
    {{- fail "tls=auto needs cluster.enabled and kube.enabled: set both, or create the Secrets and set tls=true" }}
  {{- end }}
  {{- if and .keepsPolicy (not .createsSecrets) }}
    {{- fail "kube.networkPolicy needs cluster.enabled and kube.enabled: set both, or remove it" }}
  {{- end }}
{{- end }}
{{- if and ((.Values.console).ingress).host (not $cluster.enabled) }}
  {{- fail "this release has no console: remove console.ingress, or set cluster.enabled" }}
{{- end }}
{{- if and $cluster.spaceReserve (hasKey ($cluster.env | default dict) "NBD_SPACE_RESERVE") }}
  {{- fail "the reserve is set twice: remove cluster.spaceReserve or cluster.env.NBD_SPACE_RESERVE" }}
{{- end }}
{{- if (.Values.restore).name }}
  {{- if not (.Values.backup).repository }}
    {{- fail "the restore has no repository: set backup.repository" }}
  {{- end }}
  {{- /* A rollback or Argo CD can create a deleted Job again. That must not destroy newer data. */}}
  {{- if has "--overwrite" (.Values.restore.args | default list) }}
    {{- fail "the Job must not overwrite volumes: use --as in restore.args, or run `nbdctl volume restore --overwrite`" }}
  {{- end }}
{{- end }}

{{- /* Forgotten values must not stop nodes, which may be the majority of a shard. */}}
{{- $disks := dict }}
{{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items }}
  {{- $name := .metadata.name }}
  {{- $disk := dig "annotations" "cinderblock/disk" "" .metadata }}
  {{- if and $disk (eq $.Release.Name (dig "annotations" "meta.helm.sh/release-name" "" .metadata)) }}
    {{- if not (and $cluster.enabled (hasKey $cluster.nodes $name)) }}
      {{- fail (printf "these values would stop node %s: keep it in cluster.nodes, or run `nbdctl node remove %[1]s --wait` and set cluster.nodes.%[1]s.removed=true" $name) }}
    {{- end }}
    {{- $_ := set $disks $name $disk }}
  {{- end }}
{{- end }}

{{- if $cluster.enabled }}
  {{- if not $cluster.nodes }}
    {{- fail (print "cluster.nodes is empty: check these values, and pass them with --values\n" (include "cinderblock.suggestion" .)) }}
  {{- end }}
  {{- $nodes := include "cinderblock.nodes" . | fromJson }}
  {{- range include "cinderblock.founders" . | fromJsonArray }}
    {{- if not (or (hasKey $nodes .) $cluster.id) }}
      {{- fail (printf "cluster.nodes lacks %s: a new cluster needs nbd-1, nbd-2 and nbd-3; to remove one later, set cluster.id" .) }}
    {{- end }}
  {{- end }}

  {{- with (lookup "v1" "ConfigMap" .Release.Namespace "cinderblock-shards").data }}
    {{- $first := fromJsonArray .NBD_SHARDS | len }}
    {{- if ne $first (int $cluster.shards) }}
      {{- fail (printf "the number of shards cannot change: set cluster.shards=%d" $first) }}
    {{- end }}
  {{- end }}

  {{- /* Helm cannot see whether a node has handed over its data. A shard survives the loss of one. */}}
  {{- $leaving := list }}
  {{- range keys $disks | sortAlpha }}
    {{- if not (hasKey $nodes .) }}{{ $leaving = append $leaving . }}{{ end }}
  {{- end }}
  {{- if and $leaving (or (rest $leaving) (ge (len $nodes) (len $disks))) }}
    {{- fail (printf "an upgrade may remove only one node, and then add none: first run `nbdctl node remove --wait` for each of %v" $leaving) }}
  {{- end }}

  {{- /* A load balancer that reaches no node still becomes ready, so its rollout would not stop. */}}
  {{- $settings := lookup "v1" "ConfigMap" .Release.Namespace "cinderblock-settings" }}
  {{- if and $settings (not $cluster.force) }}
    {{- if ne (toString .Values.tls) (dig "annotations" "cinderblock/tls" "" $settings.metadata) }}
      {{- fail "a change of tls can stop all I/O: restore the value, or prepare a migration and set cluster.force=true" }}
    {{- end }}
    {{- if not (has $settings.data.NBD_CLUSTER_ID (list "" $cluster.id)) }}
      {{- fail (printf "another ID can stop all I/O: set cluster.id=%s, or cluster.force=true" $settings.data.NBD_CLUSTER_ID) }}
    {{- end }}
  {{- end }}

  {{- if and $driver.enabled (hasKey $driver.storageClasses $cluster.storageClass) }}
    {{- fail "the cluster cannot store its data in itself: choose another cluster.storageClass" }}
  {{- end }}

  {{- $zones := dict }}
  {{- $directories := dict }}
  {{- range $name, $node := $nodes }}
    {{- if not (or $node.machine (and $cluster.storageClass $node.zone)) }}
      {{- fail (printf "node %s has no disk: set its machine, or its zone and cluster.storageClass" $name) }}
    {{- end }}
    {{- $old := get $disks $name }}
    {{- $new := include "cinderblock.disk" (list $cluster $node) }}
    {{- if and $old (ne $old $new) }}
      {{- fail (printf "the disk of node %s cannot change from %q to %q: add another node, and remove this one" $name $old $new) }}
    {{- end }}
    {{- /* The machine of an installed node may be lost. That must not block its replacement. */}}
    {{- if and $node.hasUnknownMachine (not $old) }}
      {{- fail (printf "no machine has the label kubernetes.io/hostname=%s: correct cluster.nodes.%s.machine" $node.machine $name) }}
    {{- end }}
    {{- $directory := printf "%s:%s" $node.machine $node.path }}
    {{- with get $directories $directory }}
      {{- fail (printf "nodes %s and %s share %s: give each its own path" . $name $directory) }}
    {{- end }}
    {{- $_ := set $directories $directory $name }}
    {{- $_ := set $zones $node.zone true }}
  {{- end }}
  {{- /* With fewer zones, the planner could not replace every replica. */}}
  {{- if lt (len $zones) 3 }}
    {{- fail (printf "the nodes need three zones, and have only %v: use other machines, set cluster.zoneLabel=kubernetes.io/hostname, or give each node a zone" (keys $zones | sortAlpha)) }}
  {{- end }}
{{- end }}
