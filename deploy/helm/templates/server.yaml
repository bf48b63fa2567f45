{{- if and .Values.temporal.address (not .Values.config) }}
{{- fail "temporal.address needs config, because all workers must have the same holdfast.yaml and keys. See docs/kubernetes.md" }}
{{- end }}
{{- if not (or .Values.repository .Values.config .Values.recover .Release.IsUpgrade) }}
{{- fail "Name a place for the backups, like: --set repository=s3://bucket/prefix" }}
{{- end }}
{{- if and .Values.config (or .Values.repository (kindIs "bool" .Values.frequent) (kindIs "bool" .Values.continuous)) }}
{{- fail "repository, frequent and continuous have no effect together with config. Remove them, or set them to null" }}
{{- end }}
{{- $container := include "holdfast.container" (list . .Values) }}
{{- $isExposed := include "holdfast.isExposed" . }}
{{- $health := printf "%s://127.0.0.1:8600/healthz" (ternary "http" "https" (empty $isExposed)) }}
{{- $data := printf "persistentVolumeClaim: { claimName: %s }" .Release.Name }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "holdfast.labels" (list . "server") | nindent 4 }}
spec:
  replicas: 1
  strategy: { type: Recreate }
  selector:
    matchLabels: {{- include "holdfast.labels" (list . "server") | nindent 6 }}
  template:
    {{- include "holdfast.pod" (dict "root" . "component" "server" "pod" .Values.pod "data" $data) | nindent 4 }}
        {{- if .Values.temporal.address }}
        - name: schedules
          args: [apply]
          {{- $container | nindent 10 }}
        {{- end }}
      containers:
        - name: holdfast
          {{- $container | nindent 10 }}
          {{- if .Values.recover }}
          command: [tini, --, sh, -c, 'mkdir -p "$TMPDIR" && exec sleep infinity']
          {{- else }}
          args:
            {{- if .Values.temporal.address }}
            - serve
            {{- else }}
            - up
            - --state-dir=/var/lib/holdfast/state
            {{- end }}
            {{- if $isExposed }}
            - --host=0.0.0.0
          ports: [{ name: https, containerPort: 8600 }]
            {{- end }}
          # Any status counts. A restart would not fix the problems that /healthz reports, and the page must show them.
          {{- range $probe, $failures := dict "startupProbe" 120 "readinessProbe" 3 "livenessProbe" 30 }}
          {{ $probe }}:
            exec: { command: [curl, --silent, --insecure, --noproxy, "*", {{ quote $health }}] }
            periodSeconds: 5
            timeoutSeconds: 10
            failureThreshold: {{ $failures }}
          {{- end }}
          {{- end }}
        {{- if .Values.temporal.address }}
        - name: worker
          args: [worker, --roles, control]
          {{- $container | nindent 10 }}
        {{- end }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ .Release.Name }}
  # The volume has the keys, without which no backup can be read.
  annotations: { helm.sh/resource-policy: keep, argocd.argoproj.io/sync-options: "Delete=false,Prune=false" }
spec: {{- include "holdfast.claim" . | nindent 2 }}
{{- if .Values.config }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
data:
  holdfast.yaml: | {{- include "holdfast.config" . | nindent 4 }}
{{- end }}
{{- if or .Values.continuous (contains "\"stream\":true" (toJson .Values.config)) }}
---
# helm uninstall prints no notes, but it names the resources that it keeps.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-leaves-a-replication-slot-on-your-server
  annotations: { helm.sh/resource-policy: keep }
data:
  notice: >-
    After helm uninstall, the replication slot keeps WAL up to max_slot_wal_keep_size, so that a new installation can continue.
    If there will be none, find the slot holdfast_* in pg_replication_slots, and drop it with pg_drop_replication_slot.
{{- end }}
