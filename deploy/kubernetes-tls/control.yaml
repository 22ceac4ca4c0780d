apiVersion: apps/v1
kind: Deployment
metadata: {name: nbd-control, namespace: cinderblock}
spec:
  template:
    spec:
      containers:
        - name: nbd-control
          env:
            - {name: NBD_TLS, value: /tls}
            - {name: NBDCTL_TLS, value: /tls}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
      volumes:
        - name: tls
          secret: {secretName: cinderblock-tls-control, defaultMode: 0440}
