{{/* The spec of a Job that uses the backups' repository. Takes the root, a command and its arguments. */}}
{{- define "cinderblock.repositoryJob" }}
{{- $command := index . 1 }}
{{- $args := last . }}
{{- with first . }}
{{- $backup := .Values.backup -}}
backoffLimit: 3
template:
  {{- include "cinderblock.podMetadata" $backup | nindent 2 }}
  spec:
    restartPolicy: Never
    automountServiceAccountToken: false
    serviceAccountName: {{ $backup.serviceAccount | default (include "cinderblock.account" (list . "nonroot")) | quote }}
    enableServiceLinks: false
    {{- include "cinderblock.pullSecrets" . | nindent 4 }}
    {{- include "cinderblock.placement" (dict "root" . "values" $backup) | nindent 4 }}
    securityContext: {runAsNonRoot: true, runAsUser: 10001, runAsGroup: 10001, fsGroup: 10001}
    containers:
      - name: nbd-{{ $command }}
        image: {{ include "cinderblock.image" (list . "") }}
        command: [nbdctl, {{ $command }}]
        args:
          - {{ quote $backup.repository }}
          - --key-file=/repository/key
          - {{ include "cinderblock.server" . | print "--server=" | quote }}
          - {{ first .Values.driver.nbd | default (printf "nbd.%s.svc:10809" .Release.Namespace) | print "--nbd=" | quote }}
          {{- if .Values.tls }}
          - --tls=/tls
          {{- end }}
          {{- range $args }}
          - {{ quote . }}
          {{- end }}
        env:
          - {name: XDG_STATE_HOME, value: /state}
          - name: NBDCTL_TOKEN
            valueFrom: {secretKeyRef: {name: {{ quote .Values.tokenSecret }}, key: token}}
          {{- range concat
            (list "AWS_ACCESS_KEY_ID" "AWS_SECRET_ACCESS_KEY" "AWS_SESSION_TOKEN" "NBDCTL_S3_ROLE")
            (list "AWS_REGION" "AWS_DEFAULT_REGION" "AWS_VIRTUAL_HOSTED_STYLE_REQUEST")
            (list "AWS_ENDPOINT_URL" "AWS_ENDPOINT_URL_S3" "AWS_ENDPOINT_URL_STS" "AWS_ENDPOINT")
            (list "HTTPS_PROXY" "HTTP_PROXY" "NO_PROXY") }}
          - name: {{ . }}
            valueFrom: {secretKeyRef: {name: {{ quote $backup.secret }}, key: {{ . }}, optional: true}}
          {{- end }}
        {{- include "cinderblock.confined" list | nindent 8 }}
        resources: {{ toJson $backup.resources }}
        volumeMounts:
          - {name: state, mountPath: /state}
          - {name: repository, mountPath: /repository, readOnly: true}
          {{- if .Values.tls }}
          - {name: tls, mountPath: /tls, readOnly: true}
          {{- end }}
    volumes:
      - {name: state, emptyDir: {}}
      - {name: repository, secret: {secretName: {{ quote $backup.secret }}, defaultMode: 0440}}
      {{- if .Values.tls }}
      - {{ include "cinderblock.tlsVolume" "driver" }}
      {{- end }}
{{- end }}
{{- end }}
