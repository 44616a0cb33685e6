apiVersion: v2
name: trmq
description: RocketMQ name servers, and broker groups that vote for their masters
version: 0.5.0
appVersion: 0.5.0
kubeVersion: ">=1.28.0-0"  # the first that labels a pod with its index
