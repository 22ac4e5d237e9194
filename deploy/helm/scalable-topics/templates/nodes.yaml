{{- $name := include "topics.name" . }}
{{- $node := list . "node" }}
{{- $scheme := include "topics.scheme" . }}
{{- $namespace := .Release.Namespace }}
{{- $host := printf "$(POD_NAME).%s-nodes.%s.svc" $name $namespace }}
{{- $hosts := list "127.0.0.1" "localhost" $name (print $name "." $namespace) (print $name "." $namespace ".svc") }}
{{- $hosts = concat $hosts (list (print $name "." $namespace ".svc.cluster.local") .Values.ingress.host) .Values.nodes.allowedHosts }}
# Clients connect to the node that leads a topic or serves a segment, so each node needs a stable name.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}-node
  labels: {{- include "topics.labels" $node | nindent 4 }}
spec:
  replicas: {{ .Values.nodes.replicas }}
  serviceName: {{ $name }}-nodes
  # An upgrade still replaces one node at a time. With OrderedReady, a pod that fails would block the rollback.
  podManagementPolicy: Parallel
  updateStrategy: {type: RollingUpdate}
  minReadySeconds: 10
  selector:
    matchLabels: {{- include "topics.selector" $node | nindent 6 }}
  template:
    {{- include "topics.pod" $node | nindent 4 }}
      terminationGracePeriodSeconds: 30
      containers:
        - name: node
          command:
            - scalable-topics-server
            - serve
            - --host=*
            - --port={{ .Values.nodes.port }}
            {{- if .Values.tlsSecretName }}
            - --
            - --ssl-certfile=/etc/scalable-topics/tls.crt
            - --ssl-keyfile=/etc/scalable-topics/tls.key
            {{- end }}
          {{- include "topics.serverContainer" $node | nindent 10 }}
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: SCALABLE_ALLOWED_HOSTS, value: {{ compact $hosts | join "," | quote }}}
            {{- if .Values.ingress.enabled }}
            - {name: SCALABLE_NODE_URL, value: "https://$(POD_NAME).{{ .Values.ingress.host }}"}
            - {name: SCALABLE_BEHIND_PROXY, value: "true"}
            - {name: SCALABLE_PROXY_ADDRESSES, value: {{ join "," .Values.ingress.proxyAddresses | quote }}}
            # The ingress controller redirects, and the load reporter bypasses it.
            - {name: SCALABLE_REDIRECT_TO_HTTPS, value: "false"}
            {{- else }}
            - {name: SCALABLE_NODE_URL, value: "{{ $scheme }}://{{ $host }}:{{ .Values.nodes.port }}"}
            {{- end }}
            {{- if .Values.binary.enabled }}
            - {name: SCALABLE_BINARY_HOST, value: "*"}
            {{- if .Values.tlsSecretName }}
            - {name: SCALABLE_BINARY_TLS_URL, value: "pulsar+ssl://{{ $host }}:{{ .Values.binary.port }}"}
            - {name: SCALABLE_BINARY_TLS_CERT, value: /etc/scalable-topics/tls.crt}
            - {name: SCALABLE_BINARY_TLS_KEY, value: /etc/scalable-topics/tls.key}
            {{- else }}
            - {name: SCALABLE_BINARY_URL, value: "pulsar://{{ $host }}:{{ .Values.binary.port }}"}
            {{- end }}
            {{- end }}
          ports:
            - {name: web, containerPort: {{ .Values.nodes.port }}}
            {{- if .Values.binary.enabled }}
            - {name: binary, containerPort: {{ .Values.binary.port }}}
            {{- end }}
          startupProbe:
            httpGet: {path: /livez, port: web, scheme: {{ upper $scheme }}}
            periodSeconds: 2
            failureThreshold: 60
          # A restart would not end a database outage, so only readiness depends on the database.
          livenessProbe:
            httpGet: {path: /livez, port: web, scheme: {{ upper $scheme }}}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: web, scheme: {{ upper $scheme }}}
            periodSeconds: 3
            timeoutSeconds: 3
          lifecycle:
            # The Service must stop sending new connections before SIGTERM closes the port.
            preStop: {exec: {command: [sleep, "5"]}}
          resources: {{ toJson .Values.nodes.resources }}
{{- range $suffix := list "" "-nodes" }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}{{ $suffix }}
  labels: {{- include "topics.labels" $node | nindent 4 }}
spec:
  {{- if $suffix }}
  # This one gives the pods their names. A node announces its URL before the first probe finds it ready.
  clusterIP: None
  publishNotReadyAddresses: true
  {{- end }}
  selector: {{- include "topics.selector" $node | nindent 4 }}
  ports:
    - {name: web, port: {{ $.Values.nodes.port }}, targetPort: web}
    {{- if $.Values.binary.enabled }}
    - {name: binary, port: {{ $.Values.binary.port }}, targetPort: binary}
    {{- end }}
{{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}-node
  labels: {{- include "topics.labels" $node | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "topics.selector" $node | nindent 6 }}
