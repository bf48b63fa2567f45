{{- if include "holdfast.isExposed" . }}
# Only the page. The embedded Temporal has no authentication, and must never get a port here.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "holdfast.labels" (list . "server") | nindent 4 }}
spec:
  selector: {{- include "holdfast.labels" (list . "server") | nindent 4 }}
  ports: [{ name: https, port: 8600, appProtocol: https }]
{{- end }}
{{- with .Values.ingress }}
{{- if .enabled }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ $.Release.Name }}
  annotations: {{ toJson .annotations }}
spec:
  {{- with .className }}
  ingressClassName: {{ . }}
  {{- end }}
  tls: [{ hosts: [{{ required "ingress.enabled needs ingress.host" .host | quote }}], secretName: {{ quote .tlsSecret }} }]
  rules:
    - host: {{ quote .host }}
      http:
        paths:
          - { path: /, pathType: Prefix, backend: { service: { name: {{ $.Release.Name }}, port: { name: https } } } }
{{- end }}
{{- end }}
{{- if .Values.serviceMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{ toJson .Values.serviceMonitor.labels }}
spec:
  selector:
    matchLabels: {{- include "holdfast.labels" (list . "server") | nindent 6 }}
  endpoints:
    - port: https
      scheme: https
      tlsConfig: { insecureSkipVerify: true }
      authorization: { credentials: { name: {{ .Values.secret }}, key: metricsToken } }
{{- end }}
