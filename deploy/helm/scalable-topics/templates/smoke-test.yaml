{{- $component := list . "smoke-test" }}
{{- $pod := include "topics.pod" $component | fromYaml }}
# `helm test` runs this pod. It stays until the next test, so that its log can be read.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "topics.name" . }}-smoke-test
  labels: {{ toJson $pod.metadata.labels }}
  annotations: {{ merge (dict "helm.sh/hook" "test") $pod.metadata.annotations | toJson }}
spec:
  {{- toYaml $pod.spec | nindent 2 }}
  restartPolicy: Never
  containers:
    - name: smoke-test
      command:
        - sh
        - -ec
        - |
          SCALABLE_TOKEN=$(scalable-topics-server mint_token admin --ttl-seconds 1800)
          export SCALABLE_TOKEN
          exec scalable-topics cluster smoke-test {{- if not .Values.loadReporter.enabled }} --no-spark{{ end }}
      {{- include "topics.serverContainer" $component | nindent 6 }}
        - {name: SCALABLE_URL, value: {{ include "topics.serviceUrl" . | quote }}}
      resources: {{ toJson .Values.migration.resources }}
