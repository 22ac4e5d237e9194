{{- if .Values.replicators.enabled }}
{{- $component := list . "replicator" }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "topics.name" . }}-replicator
  labels: {{- include "topics.labels" $component | nindent 4 }}
spec:
  replicas: {{ .Values.replicators.replicas }}
  selector:
    matchLabels: {{- include "topics.selector" $component | nindent 6 }}
  template:
    {{- include "topics.pod" $component | nindent 4 }}
      containers:
        - name: replicator
          command: [scalable-topics-server, replicate]
          {{- include "topics.serverContainer" $component | nindent 10 }}
          resources: {{ toJson .Values.replicators.resources }}
{{- end }}
