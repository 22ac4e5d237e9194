{{- if .Values.loadReporter.enabled }}
{{- $component := list . "load-reporter" }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "topics.name" . }}-load-reporter
  labels: {{- include "topics.labels" $component | nindent 4 }}
spec:
  replicas: {{ .Values.loadReporter.replicas }}
  # On a full machine, an extra pod would take the CPU request that a restarting node has just released.
  strategy:
    rollingUpdate: {maxSurge: 0, maxUnavailable: 1}
  # A reporter is ready before it starts Spark, because a standby never does.
  minReadySeconds: 30
  selector:
    matchLabels: {{- include "topics.selector" $component | nindent 6 }}
  template:
    {{- include "topics.pod" $component | nindent 4 }}
      # The reporter uses only the REST API. It gets a token, but not the servers' URLs or the signing keys.
      # All its pods share one token, so a replaced pod leaves none behind.
      initContainers:
        - name: token
          command: [scalable-topics-server, mint_token, system, --shared, --file=/srv/scalable-topics/system-token]
          {{- include "topics.serverContainer" $component | nindent 10 }}
          resources: {{ toJson .Values.loadReporter.resources }}
      containers:
        - name: load-reporter
          command: [scalable-topics-server, report_load, "--url={{ include "topics.serviceUrl" . }}"]
          {{- include "topics.container" $component | nindent 10 }}
          {{- include "topics.readiness" . | indent 10 }}
          resources: {{ toJson .Values.loadReporter.resources }}
{{- end }}
