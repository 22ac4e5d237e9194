{{- if .Values.replicators.enabled }}
{{- $component := list . "replicator" }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "topics.name" . }}-replicator
  labels: {{- include "topics.labels" $component | nindent 4 }}
spec:
  replicas: {{ .Values.replicators.replicas }}
  # An old pod stops only when its successor works.
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  minReadySeconds: 10
  selector:
    matchLabels: {{- include "topics.selector" $component | nindent 6 }}
  template:
    {{- include "topics.pod" $component | nindent 4 }}
      containers:
        - name: replicator
          command: [scalable-topics-server, replicate]
          {{- include "topics.serverContainer" $component | nindent 10 }}
          {{- include "topics.readiness" . | indent 10 }}
          resources: {{ toJson .Values.replicators.resources }}
{{- end }}
