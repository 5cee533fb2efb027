{{- if not .Values.existingSecret }}
{{- $name := include "zue.name" . }}
{{- $old := (lookup "v1" "Secret" .Release.Namespace $name).data | default dict }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "zue.labels" . | nindent 4 }}
  annotations:
    # The volumes outlive the release and still hold the user with this password, so the Secret is kept too.
    helm.sh/resource-policy: keep
data:
  {{- range list "cluster-secret" "admin-password" }}
  {{ . }}: {{ get $old . | default (randAlphaNum 48 | b64enc) }}
  {{- end }}
{{- end }}
