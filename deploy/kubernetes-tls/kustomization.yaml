# The cluster of deploy/kubernetes with TLS. docs/TLS.md shows how `nbdctl ca init --kubernetes`
# creates the Secrets.
#
#   kubectl apply -k deploy/kubernetes-tls
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../kubernetes
patches:
  - path: config.yaml
  - path: replicas-shard-0.yaml
  - path: replicas-shard-1.yaml
  - path: load-balancer.yaml
  - path: control.yaml
