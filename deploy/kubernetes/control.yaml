# The control API reads tokens from a Secret, and reloads them when they change.
# Each line is `role:name:token`, with the role `reader` or `admin`.
# The sealing key encrypts the secrets of repositories and receivers. Never change it.
#
#   kubectl -n cinderblock create secret generic nbd-control-tokens \
#     --from-literal=tokens="admin:me:$(openssl rand -hex 32)" \
#     --from-literal=sealing-key="$(openssl rand -hex 32)"
apiVersion: v1
kind: Service
metadata:
  name: nbd-control
  labels: &labels
    app.kubernetes.io/name: nbd-control
    app.kubernetes.io/part-of: cinderblock
spec:
  selector: *labels
  ports:
    - {name: http, port: 80, targetPort: http}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: nbd-control
  labels: &labels
    app.kubernetes.io/name: nbd-control
    app.kubernetes.io/part-of: cinderblock
spec:
  maxUnavailable: 1
  selector:
    matchLabels: *labels
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: nbd-control
  labels: &labels
    app.kubernetes.io/name: nbd-control
    app.kubernetes.io/part-of: cinderblock
spec:
  replicas: 2
  selector:
    matchLabels: *labels
  strategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  template:
    metadata:
      labels: *labels
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        # One machine must not get all pods. Keep maxSkew at one less than the number of replicas,
        # so that any two machines are enough.
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          minDomains: 2
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: *labels
          matchLabelKeys: [pod-template-hash]
      # Prefers an even spread. `kubectl apply` and Helm 3 would merge a second constraint.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector: {matchLabels: *labels}
                matchLabelKeys: [pod-template-hash]
      nodeSelector: {kubernetes.io/os: linux}
      tolerations:
        # By default, the pod would stay on a lost machine for 5 minutes.
        - {key: node.kubernetes.io/not-ready, effect: NoExecute, tolerationSeconds: 30}
        - {key: node.kubernetes.io/unreachable, effect: NoExecute, tolerationSeconds: 30}
        # Only a running cluster can free the space of volumes.
        - {key: node.kubernetes.io/disk-pressure, effect: NoSchedule}
      containers:
        - name: nbd-control
          image: cinderblock
          command: [nbd-control, --http=0.0.0.0:8080, --token-file=/etc/cinderblock/tokens]
          envFrom:
            - configMapRef: {name: cinderblock}
          env:
            - {name: NBD_CONTROL_SEALING_KEY, value: /etc/cinderblock/sealing-key}
            - {name: NBD_CONTROL_STATE_DIR, value: /state}
            - {name: NBD_CONTROL_NBD, value: "nbd:10809"}
          ports:
            - {name: http, containerPort: 8080}
          # For a moment, the Service still sends requests to a pod that stops. The pod refuses new
          # requests only after SIGTERM, which follows the sleep.
          lifecycle:
            preStop: {sleep: {seconds: 5}}
          startupProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 1
            failureThreshold: 30
          livenessProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 5
            timeoutSeconds: 3
          resources:
            requests: {cpu: 50m, memory: 64Mi}
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tokens, mountPath: /etc/cinderblock, readOnly: true}
            - {name: state, mountPath: /state}
      volumes:
        - {name: state, emptyDir: {}}
        - name: tokens
          secret: {secretName: nbd-control-tokens, defaultMode: 0440}
