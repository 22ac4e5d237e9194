{{/* The name of the main Service, and the prefix of all other names. It leaves room for their suffixes. */}}
{{- define "topics.name" -}}
{{- $name := contains .Chart.Name .Release.Name | ternary .Release.Name (print .Release.Name "-" .Chart.Name) -}}
{{- $name | trunc 46 | trimSuffix "-" -}}
{{- end }}

{{- define "topics.scheme" -}}
{{- if .Values.tlsSecretName }}https{{ else }}http{{ end -}}
{{- end }}

{{- define "topics.serviceUrl" -}}
{{ include "topics.scheme" . }}://{{ include "topics.name" . }}.{{ .Release.Namespace }}.svc:{{ .Values.nodes.port }}
{{- end }}

{{/* The next three take a list of the root context and a component. */}}
{{- define "topics.selector" -}}
{{- $root := first . -}}
app.kubernetes.io/name: {{ $root.Chart.Name }}
app.kubernetes.io/instance: {{ $root.Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{- define "topics.labels" -}}
{{- $root := first . -}}
{{ include "topics.selector" . }}
app.kubernetes.io/version: {{ $root.Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ $root.Release.Service }}
{{- end }}

{{/* The start of a pod template. The caller adds the containers to its spec. */}}
{{- define "topics.pod" -}}
{{- $values := (first .).Values -}}
metadata:
  labels: {{- include "topics.labels" . | nindent 4 }}
  annotations: {{ toJson $values.pods.annotations }}
spec:
  # The variables that describe Services could be mistaken for settings.
  enableServiceLinks: false
  automountServiceAccountToken: false
  serviceAccountName: {{ $values.pods.serviceAccountName | default "default" | quote }}
  imagePullSecrets: {{ toJson $values.image.pullSecrets }}
  nodeSelector: {{ toJson $values.pods.nodeSelector }}
  tolerations: {{ toJson $values.pods.tolerations }}
  securityContext: {{ toJson $values.pods.securityContext }}
  topologySpreadConstraints:
    - topologyKey: kubernetes.io/hostname
      maxSkew: 1
      whenUnsatisfiable: ScheduleAnyway
      labelSelector:
        matchLabels: {{- include "topics.selector" . | nindent 10 }}
  volumes:
    - {name: tmp, emptyDir: {}}
    {{- if and $values.dataClaimName (has (last .) (list "node" "worker" "load-reporter")) }}
    - {name: data, persistentVolumeClaim: {claimName: {{ quote $values.dataClaimName }}}}
    {{- else }}
    - {name: data, emptyDir: {}}
    {{- end }}
    {{- with $values.tlsSecretName }}
    - name: tls
      secret:
        secretName: {{ quote . }}
        {{- if ne (last $) "node" }}
        items: [{key: ca.crt, path: ca.crt}]
        {{- end }}
    {{- end }}
    {{- range $values.pods.volumes }}
    - {{ toJson . }}
    {{- end }}
{{- end }}

{{/* The fields that all containers share. It ends with `env`, to which the caller may add. */}}
{{- define "topics.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
terminationMessagePolicy: FallbackToLogsOnError
volumeMounts:
  - {name: tmp, mountPath: /tmp}
  - {name: data, mountPath: /srv/scalable-topics}
  {{- if .Values.tlsSecretName }}
  - {name: tls, mountPath: /etc/scalable-topics, readOnly: true}
  {{- end }}
  {{- range .Values.pods.volumeMounts }}
  - {{ toJson . }}
  {{- end }}
env:
  - {name: HOME, value: /tmp}
  - {name: SCALABLE_DATA_DIR, value: /srv/scalable-topics}
  {{- if .Values.tlsSecretName }}
  - {name: SCALABLE_TLS_CA, value: /etc/scalable-topics/ca.crt}
  {{- end }}
  {{- range $name, $value := .Values.settings }}
  {{- /* Helm would print a large number with an exponent. */}}
  - {name: {{ quote $name }}, value: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }}}
  {{- end }}
{{- end }}

{{/* The same, with the servers' URLs and the signing keys. */}}
{{- define "topics.serverContainer" -}}
envFrom:
  - secretRef: {name: {{ quote .Values.secretName }}}
{{ include "topics.container" . }}
{{- end }}
