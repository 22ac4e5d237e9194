{{- $component := list . "worker" }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "topics.name" . }}-worker
  labels: {{- include "topics.labels" $component | nindent 4 }}
spec:
  replicas: {{ .Values.workers.replicas }}
  # An old pod stops only when its successor works.
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  minReadySeconds: 10
  selector:
    matchLabels: {{- include "topics.selector" $component | nindent 6 }}
  template:
    {{- include "topics.pod" $component | nindent 4 }}
      # A worker finishes its tasks and requeues its batch job.
      terminationGracePeriodSeconds: 45
      # The pod's first process then reaps the JVMs of cancelled batch jobs.
      shareProcessNamespace: true
      containers:
        - name: worker
          command: [scalable-topics-server, worker, --concurrency={{ .Values.workers.concurrency }}]
          {{- include "topics.serverContainer" $component | nindent 10 }}
          {{- include "topics.readiness" . | indent 10 }}
          resources: {{ toJson .Values.workers.resources }}
