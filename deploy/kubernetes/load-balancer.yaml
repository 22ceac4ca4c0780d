# Load balancers are stateless, so any number may run. The Service sends clients to the ready ones.
apiVersion: v1
kind: Service
metadata:
  name: nbd
  labels: &labels
    app.kubernetes.io/name: nbd-lb
    app.kubernetes.io/part-of: cinderblock
spec:
  # Plain NBD has no authentication, so the Service is internal to the Kubernetes cluster. For
  # external clients, use `type: LoadBalancer` with `loadBalancerSourceRanges`.
  type: ClusterIP
  selector: *labels
  ports:
    - {name: nbd, port: 10809, targetPort: nbd}
    - {name: http, port: 8080, targetPort: http}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: nbd-lb
  labels: &labels
    app.kubernetes.io/name: nbd-lb
    app.kubernetes.io/part-of: cinderblock
spec:
  maxUnavailable: 1
  selector:
    matchLabels: *labels
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: nbd-lb
  labels: &labels
    app.kubernetes.io/name: nbd-lb
    app.kubernetes.io/part-of: cinderblock
spec:
  replicas: 3
  selector:
    matchLabels: *labels
  # Replace one pod at a time, because its clients must attach again.
  strategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  minReadySeconds: 5
  template:
    metadata:
      labels: *labels
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # The sum of preStop, --drain-deadline, --shutdown-deadline and a margin. A longer drain
      # disconnects fewer clients.
      terminationGracePeriodSeconds: 90
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        # One machine must not get all pods. Keep maxSkew at one less than the number of replicas,
        # so that any two machines are enough.
        - topologyKey: kubernetes.io/hostname
          maxSkew: 2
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
        - name: nbd-lb
          image: cinderblock
          command: [nbd-lb]
          envFrom:
            - configMapRef: {name: cinderblock}
          env:
            - name: NBD_LB_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NBD_LB_DRAIN_DEADLINE
              value: 60s
          ports:
            - {name: nbd, containerPort: 10809}
            - {name: http, containerPort: 8080}
          # For a moment, the Service still sends clients to a pod that stops. The pod refuses new
          # clients only after SIGTERM, which follows the sleep.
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
          # Fails after SIGTERM, so that a draining pod gets no new clients.
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
            timeoutSeconds: 3
          resources:
            requests: {cpu: 500m, memory: 128Mi}
            limits: {memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
