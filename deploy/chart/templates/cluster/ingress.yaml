{{- $ingress := (.Values.console).ingress | default dict }}
{{- if $ingress.host }}
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: nbd-control
  labels: { {{- include "cinderblock.labels" "nbd-control" -}} }
  {{- $protocol := dict "nginx.ingress.kubernetes.io/backend-protocol" (empty .Values.tls | ternary "HTTP" "HTTPS") }}
  annotations: {{ merge dict ($ingress.annotations | default dict) $protocol | toJson }}
spec:
  {{- with $ingress.className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  {{- with $ingress.tlsSecret }}
  tls: [{hosts: [{{ quote $ingress.host }}], secretName: {{ quote . }}}]
  {{- end }}
  rules:
    - host: {{ quote $ingress.host }}
      http:
        paths:
          - path: /console
            pathType: Prefix
            backend: {service: {name: nbd-control, port: {name: http}}}
{{- end }}
