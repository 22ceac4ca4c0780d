apiVersion: v1
kind: ConfigMap
metadata: {name: cinderblock, namespace: cinderblock}
data:
  # The Service keeps its port, which serves both HTTP and HTTPS.
  NBDCTL_SERVER: https://nbd-control:80
