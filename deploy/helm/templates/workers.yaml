{{- if .Values.temporal.address }}
# Each data worker keeps its name and its restored instances on its own volume.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}-data
  labels: {{- include "holdfast.labels" (list . "data") | nindent 4 }}
spec:
  replicas: {{ .Values.dataWorkers | default 2 }}
  serviceName: {{ .Release.Name }}-data
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "holdfast.labels" (list . "data") | nindent 6 }}
  template:
    {{- include "holdfast.pod" (dict "root" . "component" "data" "pod" .Values.pod) | nindent 4 }}
      containers:
        - name: worker
          args: [worker, --roles, data]
          {{- include "holdfast.container" (list . .Values) | nindent 10 }}
  volumeClaimTemplates:
    - metadata: { name: data }
      spec: {{- include "holdfast.claim" . | nindent 8 }}
{{- else if .Values.hostWorkers }}
{{- fail "hostWorkers needs temporal.address, because other pods cannot reach the embedded Temporal" }}
{{- else if or .Values.dataWorkers .Values.temporal.namespace }}
{{- fail "dataWorkers and temporal.namespace have no effect without temporal.address" }}
{{- end }}

{{- range $host, $worker := .Values.hostWorkers }}
{{- if dig "pod" "affinity" "podAffinity" "requiredDuringSchedulingIgnoredDuringExecution" false $worker }}
{{- fail (printf "hostWorkers.%s must not require another pod: only this worker starts the server again after a restore in place. Use a nodeSelector, or a preferred affinity" $host) }}
{{- end }}
{{- $component := print "host-" $host }}
{{- $data := printf "emptyDir: { sizeLimit: %s }" $.Values.persistence.size }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $.Release.Name }}-{{ $component }}
  labels: {{- include "holdfast.labels" (list $ $component) | nindent 4 }}
spec:
  replicas: 1
  strategy: { type: Recreate }
  selector:
    matchLabels: {{- include "holdfast.labels" (list $ $component) | nindent 6 }}
  template:
    {{- include "holdfast.pod" (dict "root" $ "component" $component "pod" $worker.pod "data" $data "sharesVolume" true) | nindent 4 }}
      containers:
        - name: worker
          args: [worker, --roles, "host:{{ $host }}"]
          {{- include "holdfast.container" (list $ (merge (dict "volumeLimit" $.Values.persistence.size) $worker)) | nindent 10 }}
{{- end }}
