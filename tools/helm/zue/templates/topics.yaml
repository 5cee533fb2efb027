apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "zue.name" . }}-topics
  labels: {{- include "zue.labels" . | nindent 4 }}
data:
  topics: {{ join "\n" .Values.topics | quote }}
