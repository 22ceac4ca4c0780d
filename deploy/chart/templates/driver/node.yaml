{{- if .Values.driver.enabled }}
{{- $image := include "cinderblock.image" (list . "-node") }}
{{- $kubelet := clean .Values.driver.kubeletDir }}
{{- $plugin := print $kubelet "/plugins/cinderblock.csi" }}
{{- /*
With the IP of the Service, a device reconnects even without DNS. The kubelet knows that IP, but
a certificate can name only a fixed one.
*/}}
{{- $servers := .Values.driver.nbd }}
{{- if .Values.cluster.enabled }}
  {{- $servers = list (printf "nbd.%s.svc:10809" .Release.Namespace) }}
  {{- with .Values.cluster.serviceIP | default (ternary "" "$(NBD_SERVICE_HOST)" .Values.tls) }}
    {{- $servers = append $servers (print . ":10809") }}
  {{- end }}
{{- end }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: nbd-csi-node
  labels: &labels { {{- include "cinderblock.labels" "nbd-csi-node" -}} }
spec:
  selector: {matchLabels: *labels}
  # A version that crashes must not reach all machines.
  minReadySeconds: 10
  template:
    metadata: {labels: *labels}
    spec:
      automountServiceAccountToken: false
      # The connections of devices must outlast this pod.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      priorityClassName: system-node-critical
      {{- include "cinderblock.pullSecrets" . | nindent 6 }}
      nodeSelector: {{ toJson .Values.driver.nodeSelector }}
      tolerations: [{operator: Exists}]
      # In an outage, processes that wait for a device cannot be killed. Without nbd-attach they
      # would wait forever, and so would the next pod. Otherwise the pod stops within seconds.
      terminationGracePeriodSeconds: 86400
      securityContext: {runAsUser: 0, runAsGroup: 0}
      initContainers:
        - name: load-module
          image: {{ $image }}
          command: [sh, -c, test -d /sys/module/nbd || modprobe nbd]
          securityContext: {privileged: true}
          volumeMounts:
            - {name: modules, mountPath: /lib/modules, readOnly: true}
        # Devices with TLS wait while it is down, so it has no memory limit and no liveness probe.
        - name: nbd-attach
          # It thus stops only after nbd-csi, whose mkfs or umount may still need a device.
          restartPolicy: Always
          image: {{ $image }}
          command: [nbdctl, service, nbd-attach]
          args: [--state-dir=/run/cinderblock/csi, --log-format=json]
          securityContext: {privileged: true}
          resources:
            requests: {cpu: 100m, memory: 64Mi}
          volumeMounts:
            {{- template "cinderblock.deviceMounts" . }}
      containers:
        - name: nbd-csi
          image: {{ $image }}
          command: [nbdctl, service, nbd-csi]
          args:
            - --endpoint=unix:///csi/csi.sock
            - --node-id=$(MACHINE)
            - {{ join "," $servers | print "--nbd=" | quote }}
            - --state-dir=/run/cinderblock/csi
            - --log-format=json
            {{- if .Values.tls }}
            - --tls=/tls
            {{- end }}
          env:
            - {name: MACHINE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          securityContext: {privileged: true}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: kubelet, mountPath: {{ quote $kubelet }}, mountPropagation: Bidirectional}
            {{- block "cinderblock.deviceMounts" . }}
            - {name: dev, mountPath: /dev}
            - {name: sys, mountPath: /sys}
            - {name: state, mountPath: /run/cinderblock/csi}
            {{- if .Values.tls }}
            - {name: tls, mountPath: /tls, readOnly: true}
            {{- end }}
            {{- end }}
        - name: registrar
          image: {{ quote .Values.driver.sidecars.registrar }}
          args:
            - --csi-address=/csi/csi.sock
            - {{ printf "--kubelet-registration-path=%s/csi.sock" $plugin | quote }}
          # SELinux keeps other containers from the socket of a privileged one.
          securityContext: {privileged: true}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: registration, mountPath: /registration}
      volumes:
        - {name: socket, hostPath: {path: {{ quote $plugin }}, type: DirectoryOrCreate}}
        - {name: kubelet, hostPath: {path: {{ quote $kubelet }}, type: Directory}}
        - name: registration
          hostPath: {path: {{ print $kubelet "/plugins_registry" | quote }}, type: Directory}
        - {name: state, hostPath: {path: /run/cinderblock/csi, type: DirectoryOrCreate}}
        - {name: dev, hostPath: {path: /dev}}
        - {name: sys, hostPath: {path: /sys}}
        - {name: modules, hostPath: {path: /lib/modules}}
        {{- if .Values.tls }}
        - {{ include "cinderblock.tlsVolume" "driver" }}
        {{- end }}
{{- end }}
