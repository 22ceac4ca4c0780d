# docs/KUBERNETES.md explains how to install, grow, update and remove a release. It also says which
# installations count as new.
#
# These workloads take nodeSelector, tolerations, resources and podAnnotations: cluster.replica,
# cluster.balancer, cluster.control, driver, driver.controller, kube and backup.

image:
  # Required, such as registry.example/cinderblock. The driver's image has the suffix "-node".
  repository: ""
  # Default: the version of the chart.
  tag: ""
  # The names of Secrets for the registry.
  pullSecrets: []

# Its key `tokens` is the token file of the control API. Its key `token` is the token of one admin,
# for the driver and for backups. With cluster.enabled, nbd-kube creates the Secret if it is missing.
tokenSecret: cinderblock-tokens

# auto   nbd-kube creates a CA, and issues and renews all certificates; use it for a new cluster
# true   you create the Secrets cinderblock-tls-NAME with `nbdctl ca`
# false  each pod can attach each volume
tls: false

cluster:
  enabled: true
  # nbd-1, nbd-2 and nbd-3 form the cluster. Nodes with other numbers join it. Keys of a node:
  #   machine  the label kubernetes.io/hostname of its machine; optional with storageClass and zone
  #   zone     default: the machine's zoneLabel, or else the machine
  #   path     the directory on the machine; default: /var/lib/cinderblock/NAMESPACE/NODE
  #   size     default: cluster.size
  #   removed  set it to true after `nbdctl node remove`
  #   requireEncryptedDisk  default: cluster.requireEncryptedDisk
  nodes: {}
  zoneLabel: topology.kubernetes.io/zone
  # Fixed at the first start. Create about two for each node that you expect.
  shards: 12
  # The output of `nbdctl cluster id`. Set it only after the first start.
  id: ""
  # The class of the nodes' disks. If it is empty, each node uses a directory on its machine.
  storageClass: ""
  # The size of a node's claim; fixed for each node. It does not limit a directory.
  size: 100Gi
  # The space that each node leaves free, such as 20% or 10GiB. Default: 20% for the default path in a
  # new installation, and else 256MiB.
  spaceReserve: ""
  # A node then starts only if its disk is on dm-crypt.
  requireEncryptedDisk: false
  # A fixed cluster IP for the Service `nbd`. With TLS, the certificates must name it.
  serviceIP: ""
  # If set, only these CIDR ranges reach the load balancers. They must cover all machines.
  clientNetworks: []
  # Lets an upgrade change `tls` or `id`. Pass it with --set, for that upgrade only.
  force: false
  # Variables of docs/CONFIGURATION.md for all pods of the cluster, such as NBD_READ_MODE.
  env: {}
  # For all workloads, in addition to their own. The driver's node pods use only driver.tolerations.
  tolerations: []
  replica:
    resources:
      requests: {cpu: 500m, memory: 512Mi}
      limits: {memory: 1Gi}
  balancer:
    count: 3
    resources:
      requests: {cpu: 500m, memory: 128Mi}
      limits: {memory: 512Mi}
  control:
    count: 2
    resources:
      requests: {cpu: 50m, memory: 64Mi}
      limits: {memory: 1Gi}

driver:
  enabled: true
  # Only without cluster.enabled: the URL of the control API, and HOST:PORT of the load balancers.
  server: ""
  nbd: []
  # A device prefers the load balancer of its machine. Default: true, except with `tls: true`,
  # because the certificate must name nbd-local.NAMESPACE.svc.
  # localBalancer: true
  # The --root-dir of the kubelets.
  kubeletDir: /var/lib/kubelet
  # The machines that can mount volumes.
  nodeSelector: {kubernetes.io/os: linux}
  tolerations: [{operator: Exists}]
  # Keeps the pods of new volumes on machines with the driver. Default: true in a new installation,
  # once nodeSelector excludes Linux machines.
  # topology: true
  # How often mounted claims return the space of deleted files; 0s is never. Default: 24h in a new
  # installation, and else 0s.
  trimInterval: ""
  # The port on each machine for metrics and the states of devices.
  httpPort: 9819
  # Serves VolumeGroupSnapshots, if Kubernetes has the API groupsnapshot.storage.k8s.io/v1.
  groupSnapshots: true
  controller: {}
  # The resources of each sidecar. Default: small requests.
  sidecarResources: {}
  # Keys of a class: default, reclaimPolicy, mountOptions, encryption, and the driver's parameters:
  #   slow: {parameters: {iops: 500, bandwidth: 20MiB, csi.storage.k8s.io/fstype: xfs}}
  #   machines: {parameters: {migratable: true}}
  #   private: {encryption: {secret: volume-key}}
  # That Secret has the entry `key`. It is in encryption.namespace, or else beside each claim.
  storageClasses:
    cinderblock: {default: false}
  sidecars:
    provisioner: registry.k8s.io/sig-storage/csi-provisioner:v6.3.0
    resizer: registry.k8s.io/sig-storage/csi-resizer:v2.2.1
    snapshotter: registry.k8s.io/sig-storage/csi-snapshotter:v8.6.0
    registrar: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.17.0

# The service nbd-kube. No I/O depends on it.
kube:
  enabled: true
  # Replaces pods whose machine is lost, or whose volume has failed. Default: true in a new
  # installation. The value false turns off all deletions, fences and evictions, also updateNodes.
  # deletePods: true
  # A machine counts as lost once it has not been ready for this long, from 1s to 24h.
  lostAfter: 45s
  # Restarts outdated nodes, one at a time.
  updateNodes: true
  # With `tls: auto`, more names or addresses under which clients reach NBD or the control API.
  hosts: []
  # Keeps a NetworkPolicy that lets only the machines and our pods reach the load balancers.
  networkPolicy: false

monitoring:
  # Adds a PodMonitor and alerts for the Prometheus operator, and a dashboard for Grafana's sidecar.
  enabled: false
  # The labels by which they select these objects, such as {release: prometheus}.
  labels: {}

console:
  # If host is set, an Ingress serves the web console. tlsSecret has the certificate of the host.
  ingress: {host: "", className: "", tlsSecret: "", annotations: {}}

backup:
  # s3://BUCKET/PREFIX, after `nbdctl repo init`. If it is set, a CronJob makes backups.
  repository: ""
  schedule: "0 2 * * *"
  # A Secret that you create, with the AWS_ variables, and with the key file as `key`.
  secret: cinderblock-backup
  # A ServiceAccount that you create, for a cloud role. The Secret then needs NBDCTL_S3_ROLE.
  serviceAccount: ""
  # More arguments of `nbdctl backup`, such as ["--keep=daily:14 weekly:8"].
  args: []
  resources:
    requests: {cpu: 500m, memory: 256Mi}
    limits: {memory: 1Gi}

restore:
  # Each new name starts one Job, nbd-restore-NAME, with the settings of `backup`.
  name: ""
  # More arguments of `nbdctl restore`, such as ["--label=kubernetes/namespace=shop"].
  args: []
