# kubectl create -f deploy/kubernetes-namespace.yaml
# kubectl apply -k deploy/kubernetes
#
# Two shards of three replicas, three load balancers, the control API. Overlays set the image, the
# storage class and sizes; docs/DEPLOYMENT.md shows one.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
metadata:
  name: cinderblock
  annotations:
    # Apply this file separately, because it needs the Prometheus operator.
    cinderblock/not-applied: podmonitor.yaml
namespace: cinderblock
# Earlier releases listed the namespace here. If your tool prunes, follow docs/UPGRADE.md before you
# apply this list. Otherwise the tool deletes the namespace, and with it all data.
resources:
  - config.yaml
  - replicas-shard-0.yaml
  - replicas-shard-1.yaml
  - load-balancer.yaml
  - control.yaml
  - network-policy.yaml
images:
  - name: cinderblock
    newName: cinderblock
    newTag: dev
