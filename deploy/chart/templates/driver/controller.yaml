{{- if .Values.driver.enabled }}
{{- $settings := include "cinderblock.settings" . | fromJson }}
{{- $controller := .Values.driver.controller | default dict }}
{{- /* The driver grows volumes in use, so the resizer need not watch all pods. */}}
{{- $sidecars := dict
  "provisioner" (list "--extra-create-metadata" "--default-fstype=ext4")
  "resizer" (list "--handle-volume-inuse-error=false") }}
{{- if .Capabilities.APIVersions.Has "snapshot.storage.k8s.io/v1" }}
  {{- $_ := set $sidecars "snapshotter" (list "--extra-create-metadata") }}
{{- end }}
{{- if $settings.hasGroupSnapshots }}
  {{- $_ := append $sidecars.snapshotter "--feature-gates=CSIVolumeGroupSnapshot=true" | set $sidecars "snapshotter" }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: nbd-csi-controller
  labels: &labels { {{- include "cinderblock.labels" "nbd-csi-controller" -}} }
spec:
  # Each sidecar elects its own leader. With two pods, two drivers would get calls for one volume.
  {{- include "cinderblock.single" . | nindent 2 }}
  selector: {matchLabels: *labels}
  template:
    {{- include "cinderblock.podMetadata" $controller | nindent 4 }}
    spec:
      serviceAccountName: cinderblock-csi
      enableServiceLinks: false
      priorityClassName: system-cluster-critical
      {{- include "cinderblock.pullSecrets" . | nindent 6 }}
      {{- include "cinderblock.placement" (dict "root" . "values" $controller "seconds" 30) | nindent 6 }}
      # All containers have one user, because only its owner may use the socket.
      securityContext: {runAsNonRoot: true, runAsUser: 10001, runAsGroup: 10001, fsGroup: 10001}
      containers:
        - name: nbd-csi
          image: {{ include "cinderblock.image" (list . "-node") }}
          command: [nbdctl, service, nbd-csi]
          args:
            - --endpoint=unix:///csi/csi.sock
            - --controller
            - {{ include "cinderblock.server" . | print "--server=" | quote }}
            - --token-file=/secret/token
            - --log-format=json
            {{- if .Values.tls }}
            - --tls=/tls
            {{- end }}
          {{- if $settings.topology }}
          env:
            - {name: NBD_CSI_TOPOLOGY, value: "true"}
          {{- end }}
          {{- include "cinderblock.confined" list | nindent 10 }}
          {{- include "cinderblock.resources" $controller.resources | nindent 10 }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: token, mountPath: /secret, readOnly: true}
            {{- if .Values.tls }}
            - {name: tls, mountPath: /tls, readOnly: true}
            {{- end }}
        {{- range $name, $flags := $sidecars }}
        - name: {{ $name }}
          image: {{ get $.Values.driver.sidecars $name | quote }}
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --timeout=60s
            {{- range $flags }}
            - {{ . }}
            {{- end }}
          {{- include "cinderblock.confined" list | nindent 10 }}
          {{- include "cinderblock.resources" $.Values.driver.sidecarResources | nindent 10 }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
        {{- end }}
      volumes:
        - {name: socket, emptyDir: {}}
        - name: token
          secret:
            secretName: {{ quote .Values.tokenSecret }}
            items: [{key: token, path: token}]
            defaultMode: 0440
        {{- if .Values.tls }}
        - {{ include "cinderblock.tlsVolume" "driver" }}
        {{- end }}
{{- end }}
