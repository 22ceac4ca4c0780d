# All pods of a StatefulSet have the same volumes. Each pod therefore mounts the Secrets of its whole
# shard, and selects its own by name. A mount with subPathExpr would get no renewed files.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: nbd-2, namespace: cinderblock}
spec:
  template:
    spec:
      containers:
        - name: nbd-replica
          env:
            # A variable can use only earlier ones, and the entries of a patch come first.
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: NBD_TLS, value: /tls/$(POD_NAME)}
            - {name: NBDCTL_TLS, value: /tls/$(POD_NAME)}
          volumeMounts:
            - {name: tls-nbd-2-1, mountPath: /tls/nbd-2-1, readOnly: true}
            - {name: tls-nbd-2-2, mountPath: /tls/nbd-2-2, readOnly: true}
            - {name: tls-nbd-2-3, mountPath: /tls/nbd-2-3, readOnly: true}
      volumes:
        - name: tls-nbd-2-1
          secret: {secretName: cinderblock-tls-nbd-2-1.nbd-2, defaultMode: 0440}
        - name: tls-nbd-2-2
          secret: {secretName: cinderblock-tls-nbd-2-2.nbd-2, defaultMode: 0440}
        - name: tls-nbd-2-3
          secret: {secretName: cinderblock-tls-nbd-2-3.nbd-2, defaultMode: 0440}
