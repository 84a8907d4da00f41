apiVersion: v2
name: quipu
description: Quipu, a distributed, partitioned, append-only log
type: application
version: 0.7.0
appVersion: "0.7.0"
# The chart needs the label apps.kubernetes.io/pod-index, spec.ordinals.start and the sleep action
# of pre-stop hooks.
kubeVersion: ">=1.30.0-0"
