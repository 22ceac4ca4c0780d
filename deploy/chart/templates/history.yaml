{{- $settings := include "cinderblock.settings" . | fromJson }}
# What later upgrades must know. Like the data, it outlasts the release.
apiVersion: v1
kind: ConfigMap
metadata:
  name: cinderblock-history
  labels: {app.kubernetes.io/part-of: cinderblock}
  {{- include "cinderblock.keep" . | nindent 2 }}
data:
  new: {{ quote $settings.isNew }}
  topology: {{ quote $settings.topology }}
  restores: {{ append $settings.restores (.Values.restore).name | compact | uniq | join " " | quote }}
