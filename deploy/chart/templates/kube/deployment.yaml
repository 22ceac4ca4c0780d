{{- $settings := include "cinderblock.settings" . | fromJson }}
{{- $kube := .Values.kube | default dict }}
{{- if $settings.hasKube }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: nbd-kube
  labels: &labels { {{- include "cinderblock.labels" "nbd-kube" -}} }
spec:
  {{- include "cinderblock.single" . | nindent 2 }}
  selector: {matchLabels: *labels}
  template:
    {{- include "cinderblock.podMetadata" $kube | nindent 4 }}
    spec:
      serviceAccountName: cinderblock-kube
      enableServiceLinks: false
      priorityClassName: system-cluster-critical
      {{- include "cinderblock.pullSecrets" . | nindent 6 }}
      # The other pods of a lost machine wait until this one runs elsewhere.
      {{- include "cinderblock.placement" (dict "root" . "values" $kube "seconds" 5) | nindent 6 }}
      securityContext: {runAsNonRoot: true, runAsUser: 10001, runAsGroup: 10001, fsGroup: 10001}
      containers:
        - name: nbd-kube
          image: {{ include "cinderblock.image" (list . "") }}
          command: [nbdctl, service, nbd-kube]
          args:
            - --namespace={{ .Release.Namespace }}
            - --http=0.0.0.0:8080
            - {{ include "cinderblock.server" . | print "--server=" | quote }}
            - {{ print "--token-secret=" .Values.tokenSecret | quote }}
            - --log-format=json
            {{- if $settings.watchesClaims }}
            - --watch-claims
            - --driver-port={{ $settings.driverPort }}
            {{- end }}
            {{- if $settings.deletesPods }}
            - --delete-pods
            {{- end }}
            {{- with $kube.lostAfter }}
            - --lost-after={{ . }}
            {{- end }}
            {{- if $settings.updatesNodes }}
            - --update-nodes
            {{- end }}
            {{- if $settings.createsSecrets }}
            - --create-secrets
            {{- end }}
            {{- if $settings.keepsPolicy }}
            - --network-policy
            {{- end }}
            {{- if $settings.issuesCertificates }}
            - --issue-certificates
            - --nodes={{ include "cinderblock.nodes" . | fromJson | keys | sortAlpha | join "," }}
            {{- range $kube.hosts }}
            - {{ print "--host=" . | quote }}
            {{- end }}
            {{- with (.Values.cluster.env).NBD_CLUSTER }}
            - {{ print "--cluster-name=" . | quote }}
            {{- end }}
            {{- end }}
            {{- if .Values.tls }}
            - --tls=/tls
            {{- end }}
          {{- include "cinderblock.probes" . | nindent 10 }}
          {{- include "cinderblock.confined" list | nindent 10 }}
          {{- include "cinderblock.resources" $kube.resources | nindent 10 }}
          ports:
            - {name: http, containerPort: 8080}
      {{- if .Values.tls }}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
      volumes:
        {{- if $settings.issuesCertificates }}
        # The pod must start without this Secret, because it creates it.
        - {name: tls, secret: {secretName: cinderblock-tls-driver, defaultMode: 0440, optional: true}}
        {{- else }}
        # A cluster without the driver may lack the driver's Secret.
        - {{ include "cinderblock.tlsVolume" (ternary "driver" "control" .Values.driver.enabled) }}
        {{- end }}
      {{- end }}
{{- end }}
