{{- /*
The key for the secrets of repositories and receivers. A Secret of the operator stays as it is.
Without a connection, as in `helm template`, `lookup` finds nothing. The chart then makes no Secret,
because each run would replace the key. nbd-kube creates it instead.
*/}}
{{- if and .Values.cluster.enabled (lookup "v1" "Node" "" "") }}
{{- $old := lookup "v1" "Secret" .Release.Namespace "cinderblock-sealing" }}
{{- $owner := dig "metadata" "annotations" "meta.helm.sh/release-name" "" $old }}
{{- if or (not $old) (eq $owner .Release.Name) }}
apiVersion: v1
kind: Secret
metadata:
  name: cinderblock-sealing
  labels: {app.kubernetes.io/part-of: cinderblock}
  {{- include "cinderblock.keep" . | nindent 2 }}
data:
  key: {{ dig "data" "key" (randAlphaNum 64 | b64enc) $old | quote }}
{{- end }}
{{- end }}
