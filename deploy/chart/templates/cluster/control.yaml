{{- if .Values.cluster.enabled }}
{{- $settings := include "cinderblock.settings" . | fromJson }}
{{- $labels := include "cinderblock.labels" "nbd-control" }}
apiVersion: v1
kind: Service
metadata:
  name: nbd-control
  labels: &labels { {{- $labels -}} }
spec:
  selector: *labels
  ports:
    - {name: http, port: 8080}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: nbd-control
  labels: &labels { {{- $labels -}} }
spec:
  maxUnavailable: 1
  selector: {matchLabels: *labels}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: nbd-control
  labels: &labels { {{- $labels -}} }
spec:
  replicas: {{ .Values.cluster.control.count }}
  selector: {matchLabels: *labels}
  strategy:
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  template:
    {{- include "cinderblock.podMetadata" .Values.cluster.control | nindent 4 }}
    spec:
      {{- include "cinderblock.pod" . | nindent 6 }}
      serviceAccountName: {{ include "cinderblock.account" (list . "nonroot") }}
      {{- include "cinderblock.placement" (dict "root" . "values" .Values.cluster.control "seconds" 30) | nindent 6 }}
      {{- include "cinderblock.spreadStrictly" (list . "nbd-control" .Values.cluster.control) | nindent 6 }}
      securityContext: {runAsNonRoot: true, runAsUser: 10001, runAsGroup: 10001, fsGroup: 10001}
      containers:
        - name: nbd-control
          command: [nbd-control, "--http=0.0.0.0:8080", --token-file=/secret/tokens]
          {{- include "cinderblock.container" . | nindent 10 }}
            - {name: NBD_CONTROL_SEALING_KEY, value: /sealing/key}
            - {name: NBD_CONTROL_STATE_DIR, value: /state}
            - {name: NBD_CONTROL_NBD, value: "nbd.{{ .Release.Namespace }}.svc:10809"}
            {{- if $settings.issuesCertificates }}
            - {name: NBD_CONTROL_CA, value: /ca}
            {{- end }}
            # For `kubectl exec deployment/nbd-control -- nbdctl ...`.
            - {name: NBDCTL_SERVER, value: "localhost:8080"}
            - {name: NBDCTL_NBD, value: nbd.{{ .Release.Namespace }}.svc}
            - name: NBDCTL_TOKEN
              valueFrom:
                secretKeyRef: {name: {{ quote .Values.tokenSecret }}, key: token, optional: true}
          {{- include "cinderblock.confined" list | nindent 10 }}
          resources: {{ toJson .Values.cluster.control.resources }}
          ports:
            - {name: http, containerPort: 8080}
          # For a moment, the Service still sends requests to a pod that stops.
          lifecycle:
            preStop: {sleep: {seconds: 5}}
          volumeMounts:
            - {name: tokens, mountPath: /secret, readOnly: true}
            - {name: sealing, mountPath: /sealing, readOnly: true}
            - {name: state, mountPath: /state}
            {{- if .Values.tls }}
            - {name: tls, mountPath: /tls, readOnly: true}
            {{- end }}
            {{- if $settings.issuesCertificates }}
            - {name: ca, mountPath: /ca/ca, readOnly: true}
            {{- end }}
      volumes:
        {{- if $settings.issuesCertificates }}
        - {name: ca, secret: {secretName: cinderblock-ca, defaultMode: 0440}}
        {{- end }}
        - {name: tokens, secret: {secretName: {{ quote .Values.tokenSecret }}, defaultMode: 0440}}
        # The key is read only at the start, so the pod waits until nbd-kube has created it.
        - name: sealing
          secret: {secretName: cinderblock-sealing, defaultMode: 0440, optional: {{ not $settings.createsSecrets }}}
        - {name: state, emptyDir: {}}
        {{- if .Values.tls }}
        - {{ include "cinderblock.tlsVolume" "control" }}
        {{- end }}
{{- end }}
