{{- if .Values.driver.enabled }}
{{- /* The driver grows volumes in use, so the resizer need not watch all pods. */}}
{{- $sidecars := dict
  "provisioner" (list "--extra-create-metadata" "--default-fstype=ext4")
  "resizer" (list "--handle-volume-inuse-error=false") }}
{{- if .Capabilities.APIVersions.Has "snapshot.storage.k8s.io/v1" }}
  {{- $_ := set $sidecars "snapshotter" list }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: nbd-csi-controller
  labels: &labels { {{- include "cinderblock.labels" "nbd-csi-controller" -}} }
spec:
  # Each sidecar elects its own leader. With two pods, two drivers would get calls for one volume.
  replicas: 1
  strategy: {type: Recreate}
  selector: {matchLabels: *labels}
  template:
    metadata: {labels: *labels}
    spec:
      serviceAccountName: cinderblock-csi
      enableServiceLinks: false
      priorityClassName: system-cluster-critical
      {{- include "cinderblock.pullSecrets" . | nindent 6 }}
      nodeSelector: {kubernetes.io/os: linux}
      # By default, the pod would stay on a lost machine for 5 minutes.
      tolerations:
        {{- range list "not-ready" "unreachable" }}
        - {key: node.kubernetes.io/{{ . }}, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
        {{- end }}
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
          {{- include "cinderblock.confined" list | nindent 10 }}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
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
          resources:
            requests: {cpu: 10m, memory: 32Mi}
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
