apiVersion: apps/v1
kind: Deployment
metadata: {name: nbd-lb, namespace: cinderblock}
spec:
  template:
    spec:
      # The group lets the process read its key.
      securityContext: {fsGroup: 10001}
      containers:
        - name: nbd-lb
          env:
            - {name: NBD_TLS, value: /tls}
            - {name: NBDCTL_TLS, value: /tls}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
      volumes:
        - name: tls
          secret: {secretName: cinderblock-tls-balancer, defaultMode: 0440}
