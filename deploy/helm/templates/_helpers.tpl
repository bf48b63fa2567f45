{{/* The labels that select the pods of one component. Takes the root context and the component's name. */}}
{{- define "holdfast.labels" -}}
app.kubernetes.io/name: holdfast
app.kubernetes.io/instance: {{ (first .).Release.Name }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* Not empty if other pods must reach the page. Otherwise it listens only on the pod's loopback address. */}}
{{- define "holdfast.isExposed" -}}
{{- if or .Values.ingress.enabled .Values.serviceMonitor.enabled }}true{{ end }}
{{- end }}

{{/* holdfast.yaml. Its own folder is read-only, so the files that Holdfast writes move to the volume. */}}
{{- define "holdfast.config" -}}
{{- $home := "/var/lib/holdfast" }}
{{- $access := dict "tokensFile" (print $home "/tokens.json") "sessionsDir" (print $home "/sessions") }}
{{- $_ := set $access "restoreDirs" (list (print $home "/restored-data")) }}
{{- $_ := set $access "importDirs" (list (print $home "/to-import")) }}
{{- $config := mergeOverwrite (dict "access" $access) (deepCopy .Values.config) }}
{{- range $key, $value := .Values.temporal }}
{{- if $value }}{{ $config = mergeOverwrite $config (dict "temporal" (dict $key $value)) }}{{ end }}
{{- end }}
{{- toYaml $config }}
{{- end }}

{{- define "holdfast.claim" -}}
accessModes: [ReadWriteOnce]
resources: { requests: { storage: {{ .Values.persistence.size }} } }
{{- with .Values.persistence.storageClass }}
storageClassName: {{ . }}
{{- end }}
{{- end }}

{{/* The fields that all containers share. Takes the root context, and the values that have "volumeMounts" and "volumeLimit". */}}
{{- define "holdfast.container" -}}
{{- $root := first . }}
{{- $own := last . }}
{{- with $root.Values -}}
image: {{ .image.repository }}:{{ .image.tag | default $root.Chart.AppVersion }}
imagePullPolicy: {{ .image.pullPolicy }}
securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
resources: {{ toJson .resources }}
env:
  - { name: TMPDIR, value: /var/lib/holdfast/tmp }
  - { name: HOLDFAST_SECRETS_DIR, value: /secrets }
  - { name: HOLDFAST_POD_NAMESPACE, value: {{ quote $root.Release.Namespace }} }
  {{- if .config }}
  - { name: HOLDFAST_CONFIG, value: /etc/holdfast/holdfast.yaml }
  {{- else }}
  - { name: HOLDFAST_REPOSITORY, value: "{{ .repository }}" }
  - { name: HOLDFAST_FREQUENT, value: "{{ .frequent }}" }
  - { name: HOLDFAST_CONTINUOUS, value: "{{ .continuous }}" }
  {{- end }}
  {{- with $own.volumeLimit }}
  - { name: HOLDFAST_VOLUME_LIMIT, value: "/var/lib/holdfast:{{ . }}" }
  {{- end }}
  {{- range $name, $value := .env }}
  - { name: {{ $name }}, {{ kindIs "map" $value | ternary "valueFrom" "value" }}: {{ toJson $value }} }
  {{- end }}
volumeMounts:
  - { name: data, mountPath: /var/lib/holdfast }
  - { name: secrets, mountPath: /secrets }
  - { name: tmp, mountPath: /tmp }
  {{- if .config }}
  - { name: config, mountPath: /etc/holdfast }
  {{- end }}
{{- end }}
  {{- range $own.volumeMounts }}
  - {{ toJson . }}
  {{- end }}
{{- end }}

{{/*
A pod template up to its containers. "pod" has the user's additions, and "data" the source of the volume.
fsGroup applies to every volume, and would give a database's files permissions with which PostgreSQL does not start.
*/}}
{{- define "holdfast.pod" -}}
{{- $values := .root.Values }}
{{- $pod := .pod | default dict }}
{{- $security := dict "runAsNonRoot" true "runAsUser" 999 "runAsGroup" 999 "seccompProfile" (dict "type" "RuntimeDefault") }}
{{- if not .sharesVolume }}{{ $security = merge $security (dict "fsGroup" 999 "fsGroupChangePolicy" "OnRootMismatch") }}{{ end -}}
metadata:
  labels: {{- include "holdfast.labels" (list .root .component) | nindent 4 }}
    {{- with $values.podLabels }}{{ toYaml . | nindent 4 }}{{ end }}
  annotations:
    {{- with $values.podAnnotations }}{{ toYaml . | nindent 4 }}{{ end }}
    checksum/config: {{ include "holdfast.config" .root | sha256sum | quote }}
    kubectl.kubernetes.io/default-container: {{ eq .component "server" | ternary "holdfast" "worker" }}
spec:
  serviceAccountName: {{ .root.Release.Name }}
  automountServiceAccountToken: {{ not (empty $values.scalableWorkloads) }}
  enableServiceLinks: false
  terminationGracePeriodSeconds: 60
  securityContext: {{ mergeOverwrite $security ($pod.securityContext | default dict) | toJson }}
  imagePullSecrets: [{{ range $values.image.pullSecrets }}{ name: {{ . }} }, {{ end }}]
  {{- with omit $pod "volumes" "securityContext" "initContainers" }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
  volumes:
    - { name: secrets, secret: { secretName: {{ $values.secret }} } }
    - { name: tmp, emptyDir: {} }
    {{- with .data }}
    - { name: data, {{ . }} }
    {{- end }}
    {{- if $values.config }}
    - { name: config, configMap: { name: {{ .root.Release.Name }} } }
    {{- end }}
    {{- range $pod.volumes }}
    - {{ toJson . }}
    {{- end }}
  initContainers:
    {{- range $pod.initContainers }}
    - {{ toJson . }}
    {{- end }}
{{- end }}
