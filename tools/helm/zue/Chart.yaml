apiVersion: v2
name: zue
description: A durable, replicated log that speaks Kafka's protocol
# tools/release fills in version, appVersion and home when it packages the chart.
version: 0.0.0-dev
appVersion: dev
home: ""
# Older versions lack the label apps.kubernetes.io/pod-index.
kubeVersion: ">=1.28.0-0"
