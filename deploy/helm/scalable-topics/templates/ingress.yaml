{{- if .Values.ingress.enabled }}
{{- $name := include "topics.name" . }}
{{- $node := list . "node" }}
{{- $host := .Values.ingress.host }}
{{- $services := dict $host $name }}
{{- range $number := until (int .Values.nodes.replicas) }}
{{- $pod := printf "%s-node-%d" $name $number }}
{{- $_ := set $services (print $pod "." $host) $pod }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $pod }}
  labels: {{- include "topics.labels" $node | nindent 4 }}
spec:
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: {{ $pod }}
  ports:
    - {name: web, port: {{ $.Values.nodes.port }}, targetPort: web}
{{- end }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ $name }}
  labels: {{- include "topics.labels" $node | nindent 4 }}
  annotations: {{ toJson .Values.ingress.annotations }}
spec:
  {{- with .Values.ingress.className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  tls:
    - hosts: [{{ quote $host }}, "*.{{ $host }}"]
      secretName: {{ quote .Values.ingress.tlsSecretName }}
  rules:
    {{- range $address, $service := $services }}
    - host: {{ quote $address }}
      http:
        paths:
          - {path: /, pathType: Prefix, backend: {service: {name: {{ $service }}, port: {name: web}}}}
    {{- end }}
{{- end }}
