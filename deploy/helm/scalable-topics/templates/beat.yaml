{{- $component := list . "beat" }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "topics.name" . }}-beat
  labels: {{- include "topics.labels" $component | nindent 4 }}
spec:
  replicas: 1
  # The old beat stops before the new one starts.
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- include "topics.selector" $component | nindent 6 }}
  template:
    {{- include "topics.pod" $component | nindent 4 }}
      containers:
        - name: beat
          command: [scalable-topics-server, beat]
          {{- include "topics.serverContainer" $component | nindent 10 }}
          {{- include "topics.readiness" . | indent 10 }}
          resources: {{ toJson .Values.beat.resources }}
