{{- if .Values.cluster.enabled }}
{{- $labels := include "cinderblock.labels" "nbd-lb" }}
apiVersion: v1
kind: Service
metadata:
  name: nbd
  labels: &labels { {{- $labels -}} }
spec:
  {{- with .Values.cluster.serviceIP }}
  clusterIP: {{ quote . }}
  {{- end }}
  selector: *labels
  ports:
    - {name: nbd, port: 10809}
---
# Leads to a load balancer on the client's machine, or nowhere. Devices only try it, so a frozen
# load balancer cannot keep them from the others.
apiVersion: v1
kind: Service
metadata:
  name: nbd-local
  labels: &labels { {{- $labels -}} }
spec:
  internalTrafficPolicy: Local
  selector: *labels
  ports:
    - {name: nbd, port: 10809}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: nbd-lb
  labels: &labels { {{- $labels -}} }
spec:
  maxUnavailable: 1
  selector: {matchLabels: *labels}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: nbd-lb
  labels: &labels { {{- $labels -}} }
spec:
  replicas: {{ .Values.cluster.balancer.count }}
  selector: {matchLabels: *labels}
  strategy:
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  minReadySeconds: 5
  template:
    {{- include "cinderblock.podMetadata" .Values.cluster.balancer | nindent 4 }}
    spec:
      {{- include "cinderblock.pod" . | nindent 6 }}
      serviceAccountName: {{ include "cinderblock.account" (list . "privileged") }}
      {{- include "cinderblock.placement" (dict "root" . "values" .Values.cluster.balancer "seconds" 30) | nindent 6 }}
      {{- include "cinderblock.spreadStrictly" (list . "nbd-lb" .Values.cluster.balancer) | nindent 6 }}
      # The sum of preStop, --drain-deadline, --shutdown-deadline and a margin.
      terminationGracePeriodSeconds: 45
      # SYS_RESOURCE prevents a deadlock on machines that mount volumes. Only root can get it.
      securityContext: {runAsUser: 0, runAsGroup: 0}
      containers:
        - name: nbd-lb
          command: [nbd-lb]
          {{- include "cinderblock.container" . | nindent 10 }}
          {{- include "cinderblock.confined" (list "SYS_RESOURCE") | nindent 10 }}
          resources: {{ toJson .Values.cluster.balancer.resources }}
          ports:
            - {name: nbd, containerPort: 10809}
            - {name: http, containerPort: 8080}
          # For a moment, the Service still sends clients to a pod that stops.
          lifecycle:
            preStop: {sleep: {seconds: 5}}
      {{- if .Values.tls }}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
      volumes:
        - {{ include "cinderblock.tlsVolume" "balancer" }}
      {{- end }}
{{- end }}
