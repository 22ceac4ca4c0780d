{{- if .Values.cluster.enabled }}
{{- $cluster := .Values.cluster }}
{{- $settings := include "cinderblock.settings" . | fromJson }}
{{- $account := include "cinderblock.account" (list . "privileged") }}
{{- $nodes := include "cinderblock.nodes" . | fromJson }}
{{- $labels := include "cinderblock.labels" "nbd-replica" }}
# Any two nodes can share a shard. maxUnavailable would overlook a StatefulSet that has no pod.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: nbd-replica
  labels: &labels { {{- $labels -}} }
spec:
  minAvailable: {{ sub (len $nodes) 1 }}
  selector: {matchLabels: *labels}
{{- range $name, $node := $nodes }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: &labels { {{- $labels }}, cinderblock/node: {{ $name }}}
spec:
  # An unready pod needs its address too, because it must reach its peers to become ready.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: *labels
  ports:
    - {name: grpc, port: 7400}
---
# Each node has its own StatefulSet. Any node can thus leave, and none sees the key of another.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: &labels { {{- $labels }}, cinderblock/node: {{ $name }}}
  annotations:
    cinderblock/disk: {{ include "cinderblock.disk" (list $cluster $node) | quote }}
spec:
  serviceName: {{ $name }}
  replicas: 1
  # nbd-kube or update-replicas.sh restarts the pods. Rolling updates would stop all nodes at once.
  updateStrategy: {type: OnDelete}
  minReadySeconds: 10
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  selector: {matchLabels: *labels}
  template:
    {{- include "cinderblock.podMetadata" $cluster.replica | nindent 4 }}
    spec:
      {{- include "cinderblock.pod" $ | nindent 6 }}
      serviceAccountName: {{ $account }}
      {{- $selector := dict "kubernetes.io/hostname" $node.machine }}
      {{- if not $node.machine }}
      {{- $selector = dict $cluster.zoneLabel $node.zone }}
      {{- include "cinderblock.spread" "nbd-replica" | nindent 6 }}
      {{- end }}
      {{- include "cinderblock.placement" (dict "root" $ "values" $cluster.replica "selector" $selector) | nindent 6 }}
      terminationGracePeriodSeconds: 60
      # SYS_RESOURCE prevents a deadlock on machines that mount volumes. Only root can get it.
      securityContext:
        runAsUser: 0
        runAsGroup: 0
        {{- if not $cluster.storageClass }}
        # The kubelet does not relabel a directory of the machine.
        seLinuxOptions: {type: spc_t}
        {{- end }}
      containers:
        - name: nbd-replica
          command:
            - nbd-replica
            - --node={{ $name }}
            - --zone={{ $node.zone }}
            - --data-dir=/data/replica
            {{- if dig "requireEncryptedDisk" $cluster.requireEncryptedDisk (get $cluster.nodes $name) }}
            # An older image refuses this flag, but would ignore its variable.
            - --require-encrypted-disk
            {{- end }}
            {{- if include "cinderblock.founders" $ | fromJsonArray | has $name }}
            # Overrides NBD_JOIN, because this node forms the cluster.
            - --join=
            {{- else }}
            - --advertise={{ $name }}
            - --nbd-port=10809
            - --grpc-port=7400
            - --http-port=8080
            {{- end }}
          {{- include "cinderblock.container" $ | nindent 10 }}
            {{- /* The kubelet evicts pods once less than 15 % of its disk is free. */}}
            {{- $reserve := $cluster.spaceReserve | default (and $settings.isNew $node.hasDefaultPath "20%") }}
            {{- if and $reserve (not (hasKey ($cluster.env | default dict) "NBD_SPACE_RESERVE")) }}
            - {name: NBD_SPACE_RESERVE, value: {{ quote $reserve }}}
            {{- end }}
          {{- include "cinderblock.confined" (list "SYS_RESOURCE") | nindent 10 }}
          resources: {{ toJson $cluster.replica.resources }}
          ports:
            - {name: nbd, containerPort: 10809}
            - {name: grpc, containerPort: 7400}
            - {name: http, containerPort: 8080}
          volumeMounts:
            - {name: data, mountPath: /data}
      {{- if $.Values.tls }}
            - {name: tls, mountPath: /tls, readOnly: true}
      volumes:
        - {{ include "cinderblock.tlsVolume" $name }}
      {{- end }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        # An empty name excludes the default class, which could be Cinderblock's own.
        storageClassName: {{ quote $cluster.storageClass }}
        {{- if not $cluster.storageClass }}
        volumeName: {{ $.Release.Namespace }}-{{ $name }}
        {{- end }}
        resources:
          requests: {storage: {{ $node.size }}}
{{- end }}
{{- end }}
