{{- $settings := include "cinderblock.settings" . | fromJson }}
{{- if $settings.hasKube }}
{{- $labels := include "cinderblock.labels" "nbd-kube" }}
{{- $nodes := include "cinderblock.nodes" . | fromJson | keys | sortAlpha }}
{{- /* Several namespaces can each have a release. */}}
{{- $roles := dict "Role" "cinderblock-kube" "ClusterRole" (print "cinderblock-kube-" .Release.Namespace) }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: cinderblock-kube
  labels: { {{- $labels -}} }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $roles.ClusterRole }}
  labels: { {{- $labels -}} }
rules:
  {{- if or $settings.watchesClaims $settings.updatesNodes $settings.keepsPolicy }}
  - {apiGroups: [""], resources: [nodes], verbs: [list]}
  {{- end }}
  {{- if $settings.watchesClaims }}
  - {apiGroups: [""], resources: [persistentvolumeclaims, persistentvolumes], verbs: [get]}
  - {apiGroups: [""], resources: [pods], verbs: [list]}
  - {apiGroups: [""], resources: [events], verbs: [create]}
  {{- end }}
  {{- if $settings.deletesPods }}
  - {apiGroups: [""], resources: [pods], verbs: [delete]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $roles.Role }}
  labels: { {{- $labels -}} }
rules:
  - {apiGroups: [""], resources: [secrets], resourceNames: [{{ quote .Values.tokenSecret }}], verbs: [get]}
  {{- if $settings.createsSecrets }}
  # Kubernetes cannot limit a creation to certain names.
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
  - {apiGroups: [""], resources: [secrets], resourceNames: [cinderblock-sealing], verbs: [get]}
  {{- end }}
  {{- if $settings.issuesCertificates }}
  - apiGroups: [""]
    resources: [secrets]
    resourceNames:
      - cinderblock-ca
      {{- range concat (list "balancer" "control" "driver") $nodes }}
      - cinderblock-tls-{{ . }}
      {{- end }}
    verbs: [get, update]
  - {apiGroups: [""], resources: [services], resourceNames: [nbd], verbs: [get]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [cinderblock-shards], verbs: [get, update]}
  {{- end }}
  {{- if $settings.updatesNodes }}
  - {apiGroups: [apps], resources: [statefulsets], verbs: [list]}
  - {apiGroups: [""], resources: [pods], verbs: [list]}
  - {apiGroups: [""], resources: [events], verbs: [create]}
  - apiGroups: [""]
    resources: [pods/eviction]
    resourceNames: [{{ join "-0, " $nodes }}-0]
    verbs: [create]
  # Kubernetes evicts no crashing node while a second one is broken.
  - {apiGroups: [""], resources: [pods], resourceNames: [{{ join "-0, " $nodes }}-0], verbs: [delete]}
  {{- end }}
  {{- if $settings.keepsPolicy }}
  - {apiGroups: [networking.k8s.io], resources: [networkpolicies], verbs: [create]}
  - apiGroups: [networking.k8s.io]
    resources: [networkpolicies]
    resourceNames: [nbd-machines]
    verbs: [get, update]
  - {apiGroups: [""], resources: [configmaps], resourceNames: [nbd-machines], verbs: [get]}
  {{- end }}
{{- range $kind, $name := $roles }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata:
  name: {{ $name }}
  labels: { {{- $labels -}} }
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ $kind }}, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: cinderblock-kube, namespace: {{ quote $.Release.Namespace }}}
{{- end }}
{{- end }}
