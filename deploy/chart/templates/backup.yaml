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
      {{- include "cinderblock.repositoryJob" (list . "backup" $backup.args) | nindent 6 }}
{{- end }}
