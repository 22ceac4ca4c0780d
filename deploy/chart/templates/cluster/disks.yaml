{{- if and .Values.cluster.enabled (not .Values.cluster.storageClass) }}
{{- range $name, $node := include "cinderblock.nodes" . | fromJson }}
---
apiVersion: v1
kind: PersistentVolume
metadata:
  name: {{ $.Release.Namespace }}-{{ $name }}
  labels: {app.kubernetes.io/part-of: cinderblock}
  {{- include "cinderblock.keep" . | nindent 2 }}
spec:
  accessModes: [ReadWriteOnce]
  capacity: {storage: {{ $node.size }}}
  persistentVolumeReclaimPolicy: Retain
  claimRef: {namespace: {{ quote $.Release.Namespace }}, name: data-{{ $name }}-0}
  # Unlike `local`, this type creates the directory.
  hostPath: {path: {{ quote $node.path }}, type: DirectoryOrCreate}
  nodeAffinity:
    required:
      nodeSelectorTerms:
        - matchExpressions:
            - {key: kubernetes.io/hostname, operator: In, values: [{{ quote $node.machine }}]}
{{- end }}
{{- end }}
