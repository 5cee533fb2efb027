{{- $name := include "zue.name" . }}
# The bootstrap address for clients, which then connect to the pods by name.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "zue.labels" . | nindent 4 }}
spec:
  selector: {{- include "zue.selector" . | nindent 4 }}
  ports:
    - {name: zue, port: 9000, targetPort: zue}
---
# Gives each pod its DNS name, even before it is ready: the nodes must find each other to become ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-nodes
  labels: {{- include "zue.labels" . | nindent 4 }}
    app.kubernetes.io/component: nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "zue.selector" . | nindent 4 }}
  ports:
    - {name: zue, port: 9000, targetPort: zue}
{{- if .Values.external.enabled }}
{{- $external := .Values.external }}
{{- if not (or .Values.admin $external.usersExist) }}
{{- fail "external.enabled: without users, everyone who can connect is an administrator: set admin or, if the cluster already has users, external.usersExist" }}
{{- end }}
{{- if and (ne $external.type "NodePort") (contains "$(HOST_IP)" $external.host) }}
{{- fail "external.host: set it to the name at which clients reach each Service, such as $(POD_NAME).example.com" }}
{{- end }}
{{- $sharedHost := and (gt (int .Values.replicas) 1) (not (contains "$(" $external.host)) }}
{{- if and $sharedHost (eq $external.type "NodePort") (eq $external.trafficPolicy "Local") }}
{{- fail "external.host: a NodePort works only on the pod's machine, so use $(HOST_IP), or set external.trafficPolicy to Cluster, with which ACLs for hosts do not work" }}
{{- end }}
{{- range $index := until (int .Values.replicas) }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-{{ $index }}-external
  labels: {{- include "zue.labels" $ | nindent 4 }}
  annotations: {{ toJson $external.annotations | replace "$(POD_NAME)" (printf "%s-%d" $name $index) }}
spec:
  type: {{ $external.type }}
  {{- if ne $external.type "ClusterIP" }}
  externalTrafficPolicy: {{ $external.trafficPolicy }}
  {{- end }}
  loadBalancerSourceRanges: {{ toJson $external.loadBalancerSourceRanges }}
  publishNotReadyAddresses: true
  selector: {{- include "zue.selector" $ | nindent 4 }}
    statefulset.kubernetes.io/pod-name: {{ $name }}-{{ $index }}
  ports:
    - name: external
      port: {{ add $external.firstPort $index }}
      targetPort: external
      {{- if eq $external.type "NodePort" }}
      nodePort: {{ add $external.firstPort $index }}
      {{- end }}
{{- end }}
{{- end }}
