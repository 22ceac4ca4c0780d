apiVersion: v2
name: cinderblock
description: Replicated block storage over NBD, and its CSI driver
version: 0.2.0
appVersion: 0.2.0
kubeVersion: ">=1.31.0-0"
