{{- if .Values.driver.enabled }}
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: cinderblock.csi
  labels: {app.kubernetes.io/part-of: cinderblock}
spec:
  # The cluster admits only one writer, so Kubernetes need not track attachments.
  attachRequired: false
  fsGroupPolicy: File
{{- range $name, $class := .Values.driver.storageClasses }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ quote $name }}
  labels: {app.kubernetes.io/part-of: cinderblock}
  {{- if $class.default }}
  annotations: {storageclass.kubernetes.io/is-default-class: "true"}
  {{- end }}
provisioner: cinderblock.csi
allowVolumeExpansion: true
reclaimPolicy: {{ $class.reclaimPolicy | default "Delete" }}
{{- with $class.mountOptions }}
mountOptions: {{ toJson . }}
{{- end }}
{{- /* `nbdctl volume manifest` needs the name. The parameters of an existing class cannot change. */}}
{{- $parameters := merge dict ($class.parameters | default dict) }}
{{- if and (ne $name "cinderblock") (include "cinderblock.settings" $ | fromJson).isNew (lookup "v1" "Namespace" "" "kube-system") }}
  {{- $old := lookup "storage.k8s.io/v1" "StorageClass" "" $name }}
  {{- if or (not $old) ($old.parameters).class }}
    {{- $_ := merge $parameters (dict "class" $name) }}
  {{- end }}
{{- end }}
{{- with $secret := $class.encryption }}
  {{- $_ := set $parameters "encrypted" "true" }}
  {{- /* Publishing replaces a failed device, so it needs the key too. */}}
  {{- range list "stage" "publish" }}
    {{- $_ := set $parameters (printf "csi.storage.k8s.io/node-%s-secret-name" .) $secret.secret }}
    {{- $_ := set $parameters (printf "csi.storage.k8s.io/node-%s-secret-namespace" .) ($secret.namespace | default "${pvc.namespace}") }}
  {{- end }}
{{- end }}
{{- with $parameters }}
parameters:
  {{- range $key, $value := . }}
  {{ $key }}: {{ include "cinderblock.text" $value }}
  {{- end }}
{{- end }}
{{- end }}
{{- if .Capabilities.APIVersions.Has "snapshot.storage.k8s.io/v1" }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: cinderblock
  labels: {app.kubernetes.io/part-of: cinderblock}
  # Each driver has its own default.
  annotations: {snapshot.storage.kubernetes.io/is-default-class: "true"}
driver: cinderblock.csi
deletionPolicy: Delete
{{- end }}
{{- if (include "cinderblock.settings" . | fromJson).hasGroupSnapshots }}
---
apiVersion: groupsnapshot.storage.k8s.io/v1
kind: VolumeGroupSnapshotClass
metadata:
  name: cinderblock
  labels: {app.kubernetes.io/part-of: cinderblock}
  annotations: {groupsnapshot.storage.kubernetes.io/is-default-class: "true"}
driver: cinderblock.csi
deletionPolicy: Delete
{{- end }}
{{- end }}
