apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ .Release.Name }}
  annotations: {{ toJson .Values.serviceAccount.annotations }}
{{- if .Values.scalableWorkloads }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ .Release.Name }}
rules:
  {{- range .Values.scalableWorkloads }}
  - { apiGroups: [apps], resources: [{{ dir . }}s], resourceNames: [{{ base . | quote }}], verbs: [get, list, watch] }
  - { apiGroups: [apps], resources: [{{ dir . }}s/scale], resourceNames: [{{ base . | quote }}], verbs: [get, patch] }
  {{- end }}
  # To wait until the terminating pods are gone.
  - { apiGroups: [""], resources: [pods], verbs: [list] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ .Release.Name }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ .Release.Name }} }
subjects: [{ kind: ServiceAccount, name: {{ .Release.Name }} }]
{{- end }}
