apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "zue.name" . }}
  labels: {{- include "zue.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "zue.selector" . | nindent 6 }}
