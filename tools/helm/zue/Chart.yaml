apiVersion: v2
name: zue
description: A durable, replicated log that speaks Kafka's protocol
version: 0.2.0
appVersion: 0.2.0
# Older versions lack the label apps.kubernetes.io/pod-index.
kubeVersion: ">=1.28.0-0"
home: https://github.com/zue-log/zue
