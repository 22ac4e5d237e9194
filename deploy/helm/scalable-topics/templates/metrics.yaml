{{- $name := include "topics.name" . }}
{{- $node := list . "node" }}
{{- $labels := merge (include "topics.labels" $node | fromYaml) .Values.metrics.labels }}
{{- with .Values.metrics.tokenSecretName }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
  labels: {{ toJson $labels }}
spec:
  # The alerts expect the job `scalable-topics`.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: {{- include "topics.selector" $node | nindent 6 }}
  podMetricsEndpoints:
    - port: web
      scheme: {{ include "topics.scheme" $ }}
      authorization:
        credentials: {name: {{ quote . }}, key: token}
      {{- with $.Values.tlsSecretName }}
      tlsConfig:
        serverName: {{ $name }}.{{ $.Release.Namespace }}.svc
        ca:
          secret: {name: {{ quote . }}, key: ca.crt}
      {{- end }}
      relabelings:
        # Unlike its address, a pod's name survives a restart.
        - {action: replace, sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance}
{{- end }}
{{- with .Values.metrics.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels: {{ toJson $labels }}
spec: {{- nindent 2 . }}
{{- end }}
