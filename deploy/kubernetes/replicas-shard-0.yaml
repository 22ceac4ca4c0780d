# Shard 0: the pods nbd-1-1 to nbd-1-3, each with a persistent volume. The pods start in parallel,
# because a new shard forms only when all its replicas are up.
apiVersion: v1
kind: Service
metadata:
  name: nbd-1
  labels: &labels
    app.kubernetes.io/name: nbd-replica
    app.kubernetes.io/part-of: cinderblock
    cinderblock/shard: "0"
spec:
  # Unready pods need addresses too, because a replica must reach its peers to become ready.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: *labels
  ports:
    - {name: grpc, port: 7400, targetPort: grpc}
    - {name: nbd, port: 10809, targetPort: nbd}
    - {name: http, port: 8080, targetPort: http}
---
# Evict one pod at a time. A second eviction would cost the shard its majority.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: nbd-1
  labels: &labels
    app.kubernetes.io/name: nbd-replica
    app.kubernetes.io/part-of: cinderblock
    cinderblock/shard: "0"
spec:
  maxUnavailable: 1
  selector:
    matchLabels: *labels
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: nbd-1
  labels: &labels
    app.kubernetes.io/name: nbd-replica
    app.kubernetes.io/part-of: cinderblock
    cinderblock/shard: "0"
spec:
  serviceName: nbd-1
  replicas: 3
  ordinals: {start: 1}
  podManagementPolicy: Parallel
  # update-replicas.sh restarts the pods. A rolling update ignores the disruption budget: it would
  # stop a healthy pod while another is down, and the shard would lose its majority.
  updateStrategy: {type: OnDelete}
  minReadySeconds: 10
  # Keep the data until an operator deletes the claim.
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  selector:
    matchLabels: *labels
  template:
    metadata:
      labels: *labels
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # The node transfers leadership and writes a checkpoint within --shutdown-deadline (10 s).
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      # The replicas of a shard need different machines, and prefer different zones.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: *labels
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: *labels
      nodeSelector: {kubernetes.io/os: linux}
      tolerations:
        # Only a running cluster can free the space of volumes.
        - {key: node.kubernetes.io/disk-pressure, effect: NoSchedule}
      containers:
        - name: nbd-replica
          image: cinderblock
          command: [nbd-replica]
          envFrom:
            - configMapRef: {name: cinderblock}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NBD_NODE
              value: $(POD_NAME).nbd-1
            - name: NBD_DATA_DIR
              value: /data/replica
          ports:
            - {name: nbd, containerPort: 10809}
            - {name: grpc, containerPort: 7400}
            - {name: http, containerPort: 8080}
          # Succeeds even while the replica opens its store, which can take minutes on a slow disk.
          startupProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # Fails while the replica copies its data, so that no other replica is stopped. /health is
          # unsuitable: without a majority, all pods would become unready at once.
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 5
            timeoutSeconds: 3
          resources:
            requests: {cpu: 500m, memory: 512Mi}
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 100Gi}
