apiVersion: v2
name: cinderblock
description: Replicated block storage over NBD, and its CSI driver
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.31.0-0"
