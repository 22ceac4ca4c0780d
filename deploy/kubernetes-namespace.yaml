# kubectl create -f deploy/kubernetes-namespace.yaml
#
# Deleting the namespace deletes all claims and Secrets, and usually the disks. This file is outside
# the kustomizations and their folders, so that `kubectl delete` of those keeps the data.
apiVersion: v1
kind: Namespace
metadata:
  name: cinderblock
  labels:
    # All Cinderblock pods meet this security standard.
    pod-security.kubernetes.io/enforce: restricted
  annotations:
    # If Argo CD or Flux manages the namespace, it must never delete it.
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
