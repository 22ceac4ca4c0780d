{{- $name := (.Values.restore).name }}
{{- /* Only one upgrade renders the Job. Later ones neither change it, nor stop it, nor create it again. */}}
{{- if and $name (not (has $name (include "cinderblock.settings" . | fromJson).restores)) }}
apiVersion: batch/v1
kind: Job
metadata:
  name: nbd-restore-{{ $name }}
  labels: &labels { {{- include "cinderblock.labels" "nbd-restore" -}} }
  {{- include "cinderblock.keep" . | nindent 2 }}
spec:
  {{- include "cinderblock.repositoryJob" (list . "restore" .Values.restore.args) | nindent 2 }}
{{- end }}
