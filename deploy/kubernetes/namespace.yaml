apiVersion: v1
kind: Namespace
metadata:
  name: cinderblock
  labels:
    # All Cinderblock pods meet this security standard.
    pod-security.kubernetes.io/enforce: restricted
