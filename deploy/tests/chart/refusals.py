"""Changes of a running release that Helm must refuse, each with a part of its message."""

REFUSALS = {
    "cluster.shard=2": "'shard' not allowed",
    "cluster.nodes.big.machine=machine-4": "does not match pattern",
    "driver.storageClasses.slow.parameters.iop=5": "'iop' not allowed",
    "image.repository=": "image.repository is empty",
    "driver.server=http://other": "name another cluster",
    "cluster.enabled=false": "the driver has no cluster",
    "tls=yes": "value must be one of",
    "tls=auto,kube.enabled=false": "tls=auto needs cluster.enabled and kube.enabled",
    "kube.networkPolicy=true,kube.enabled=false": "kube.networkPolicy needs",
    "kube.lostAfter=soon": "does not match pattern",
    "cluster.spaceReserve=91%": "does not match pattern",
    "cluster.spaceReserve=5%,cluster.env.NBD_SPACE_RESERVE=1GiB": "the reserve is set twice",
    "restore.name=a,backup.repository=": "the restore has no repository",
    "restore.name=a,backup.repository=s3://a,restore.args={--overwrite}": "must not overwrite",
    "tls=true": "a change of tls",
    f"cluster.id={'a' * 32},cluster.nodes.nbd-1.removed=true,"
    "cluster.nodes.nbd-4.machine=machine-4": "may remove only one node, and then add none",
    "cluster.shards=3": "set cluster.shards=2",
    "cluster.storageClass=slow": "cannot store its data in itself",
    "cluster.zoneLabel=region": "need three zones, and have only [west]",
    "cluster.nodes.nbd-1.removed=true": "set cluster.id",
    "cluster.nodes.nbd-1.path=/mnt": "the disk of node nbd-1 cannot change",
    "cluster.nodes.nbd-5.zone=rack-5": "node nbd-5 has no disk",
    "cluster.nodes.nbd-5.machine=typo": "no machine has the label kubernetes.io/hostname=typo",
    "cluster.nodes.nbd-5.machine=machine-1,"
    "cluster.nodes.nbd-5.path=/var/lib/cinderblock/storage/nbd-1/": "nbd-1 and nbd-5 share",
}
