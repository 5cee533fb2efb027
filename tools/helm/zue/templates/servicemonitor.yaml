{{- if .Values.serviceMonitor.enabled }}
{{- $name := include "zue.name" . }}
{{- if and .Values.admin (not (and .Values.tlsSecret .Values.serviceMonitor.authSecret)) }}
{{- fail "serviceMonitor: with admin, set tlsSecret and serviceMonitor.authSecret, because Prometheus must authenticate over TLS" }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  labels: {{- include "zue.labels" . | nindent 4 }}
    {{- with .Values.serviceMonitor.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels: {{- include "zue.selector" . | nindent 6 }}
      app.kubernetes.io/component: nodes
  endpoints:
    - port: zue
      interval: 5s
      # The alerts expect this job. A pod keeps its name, but not its address.
      relabelings:
        - {action: replace, targetLabel: job, replacement: zue}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
      {{- with .Values.tlsSecret }}
      scheme: https
      tlsConfig:
        serverName: {{ $name }}.{{ include "zue.domain" $ }}
        ca: {secret: {name: {{ quote . }}, key: ca.crt}}
      {{- end }}
      {{- with .Values.serviceMonitor.authSecret }}
      basicAuth:
        username: {name: {{ quote . }}, key: username}
        password: {name: {{ quote . }}, key: password}
      {{- end }}
{{- end }}
