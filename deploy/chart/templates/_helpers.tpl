{{/* The labels and the selector of a program, as entries of a flow mapping. */}}
{{- define "cinderblock.labels" -}}
app.kubernetes.io/part-of: cinderblock, app.kubernetes.io/name: {{ . }}
{{- end }}

{{/* Takes the root and the suffix of the repository. */}}
{{- define "cinderblock.image" }}
{{- $root := first . }}
{{- $image := $root.Values.image }}
{{- printf "%s%s:%s" $image.repository (last .) ($image.tag | default $root.Chart.AppVersion) | quote }}
{{- end }}

{{- define "cinderblock.pullSecrets" -}}
imagePullSecrets: [{{ range .Values.image.pullSecrets }}{name: {{ quote . }}}, {{ end }}]
{{- end }}

{{/* The URL of the control API. */}}
{{- define "cinderblock.server" }}
{{- $own := printf "%s://nbd-control.%s.svc:8080" (empty .Values.tls | ternary "http" "https") .Release.Namespace }}
{{- .Values.driver.server | default $own }}
{{- end }}

{{/* A value as a YAML string. `quote` alone would write a million as 1e+06. */}}
{{- define "cinderblock.text" }}
{{- kindIs "string" . | ternary . (toJson .) | quote }}
{{- end }}

{{/* The volume with the TLS directory of a name. */}}
{{- define "cinderblock.tlsVolume" -}}
{name: tls, secret: {secretName: cinderblock-tls-{{ . }}, defaultMode: 0440}}
{{- end }}

{{/* The security context of a container that has only the listed capabilities. */}}
{{- define "cinderblock.confined" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  seccompProfile: {type: RuntimeDefault}
  capabilities: {drop: [ALL]{{ with . }}, add: {{ toJson . }}{{ end }}}
{{- end }}
