{{- if .Values.driver.enabled }}
{{- $settings := include "cinderblock.settings" . | fromJson }}
{{- $image := include "cinderblock.image" (list . "-node") }}
{{- $kubelet := clean .Values.driver.kubeletDir }}
{{- $plugin := print $kubelet "/plugins/cinderblock.csi" }}
{{- /*
With the IP of the Service, a device reconnects even without DNS. The kubelet knows that IP, but
a certificate of the operator can name only a fixed one.
*/}}
{{- $servers := .Values.driver.nbd }}
{{- if .Values.cluster.enabled }}
  {{- $servers = list (printf "nbd.%s.svc:10809" .Release.Namespace) }}
  {{- with .Values.cluster.serviceIP | default (or $settings.issuesCertificates (not .Values.tls) | ternary "$(NBD_SERVICE_HOST)" "") }}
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
    {{- include "cinderblock.podMetadata" .Values.driver | nindent 4 }}
    spec:
      serviceAccountName: {{ include "cinderblock.account" (list . "privileged") }}
      automountServiceAccountToken: false
      # The connections of devices must outlast this pod.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      priorityClassName: system-node-critical
      {{- include "cinderblock.pullSecrets" . | nindent 6 }}
      nodeSelector: {{ toJson .Values.driver.nodeSelector }}
      tolerations: {{ dig "tolerations" (list (dict "operator" "Exists")) .Values.driver | toJson }}
      # In an outage, processes that wait for a device cannot be killed. Without nbd-attach they
      # would wait forever, and so would the next pod. Otherwise the pod stops within seconds.
      terminationGracePeriodSeconds: 86400
      securityContext: {runAsUser: 0, runAsGroup: 0}
      initContainers:
        - name: load-module
          image: {{ $image }}
          command:
            - sh
            - -c
            # A machine without dm-crypt must still mount plain claims.
            - |
              test -d /sys/module/dm_crypt || modprobe dm-crypt || echo "encrypted claims need dm-crypt"
              test -d /sys/module/nbd || modprobe nbd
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
          env:
            - {name: NBD_MACHINE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            # If the machine is a container, its /dev is a copy that gets no new devices.
            - {name: NBD_ATTACH_MOUNT_DEV, value: "true"}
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
            - {name: HOST_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
            # An older image ignores these variables, but would refuse their flags. The pod declares
            # no port, because a conflict with another pod would keep it from the machine.
            - {name: NBD_CSI_HTTP, value: "$(HOST_IP):{{ $settings.driverPort }}"}
            - {name: NBD_ATTACH_MOUNT_DEV, value: "true"}
            - {name: NBD_CSI_TRIM_INTERVAL, value: {{ quote $settings.trimInterval }}}
            - {name: NBD_MACHINE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            {{- if and .Values.cluster.enabled (dig "localBalancer" (or $settings.issuesCertificates (not .Values.tls)) .Values.driver) }}
            - {name: NBD_LOCAL_SERVER, value: "nbd-local.{{ .Release.Namespace }}.svc:10809"}
            {{- end }}
            {{- if $settings.topology }}
            - {name: NBD_CSI_TOPOLOGY, value: "true"}
            {{- end }}
          securityContext: {privileged: true}
          {{- include "cinderblock.resources" .Values.driver.resources | nindent 10 }}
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
          {{- include "cinderblock.resources" .Values.driver.sidecarResources | nindent 10 }}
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
