{{- $component := list . "migration" }}
# Helm changes no pod unless this succeeds. The old pods keep working on the new schema.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "topics.name" . }}-migration
  labels: {{- include "topics.labels" $component | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    {{- with .Values.migration.annotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  backoffLimit: 2
  template:
    {{- include "topics.pod" $component | nindent 4 }}
      restartPolicy: Never
      containers:
        - name: migration
          command: [scalable-topics-server, migrate]
          {{- include "topics.serverContainer" $component | nindent 10 }}
          resources: {{ toJson .Values.migration.resources }}
