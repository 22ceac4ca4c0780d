{{- /* `helm upgrade --reuse-values` of an older release has no such values. */}}
{{- $backup := .Values.backup | default dict }}
{{- if $backup.repository }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: nbd-backup
  labels: &labels { {{- include "cinderblock.labels" "nbd-backup" -}} }
spec:
  schedule: {{ quote $backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      template:
        metadata: {labels: *labels}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          {{- with $backup.serviceAccount }}
          serviceAccountName: {{ quote . }}
          {{- end }}
          enableServiceLinks: false
          {{- include "cinderblock.pullSecrets" . | nindent 10 }}
          nodeSelector: {kubernetes.io/os: linux}
          tolerations: {{ toJson .Values.cluster.tolerations }}
          securityContext: {runAsNonRoot: true, runAsUser: 10001, runAsGroup: 10001, fsGroup: 10001}
          containers:
            - name: nbd-backup
              image: {{ include "cinderblock.image" (list . "") }}
              command: [nbdctl, backup]
              args:
                - {{ quote $backup.repository }}
                - --key-file=/repository/key
                - {{ include "cinderblock.server" . | print "--server=" | quote }}
                - {{ first .Values.driver.nbd | default (printf "nbd.%s.svc:10809" .Release.Namespace) | print "--nbd=" | quote }}
                {{- if .Values.tls }}
                - --tls=/tls
                {{- end }}
                {{- range $backup.args }}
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
              {{- include "cinderblock.confined" list | nindent 14 }}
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
