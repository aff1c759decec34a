{{- $labels := include "tocsin.labels" "monitoring" }}
{{- if .Values.serviceMonitor.enabled }}
{{- $ports := list "http" }}
{{- range .Values.nodes.shardPorts }}{{ $ports = append $ports (printf "http-%d" (add1 .)) }}{{ end }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: tocsin
  labels: {{ toJson (merge (fromYaml $labels) .Values.serviceMonitor.labels) }}
spec:
  # These Services also list the nodes that are not ready.
  selector:
    matchLabels: {{- include "tocsin.labels" "peers" | nindent 6 }}
  endpoints:
    {{- range $ports }}
    - port: {{ . }}
      scheme: https
      interval: {{ $.Values.serviceMonitor.interval }}
      authorization:
        credentials: {name: {{ quote $.Values.secrets.monitor }}, key: token}
      tlsConfig:
        ca: {secret: {name: {{ quote $.Values.secrets.monitor }}, key: ca.crt}}
        serverName: node.tocsin.invalid
      # The alerts and the dashboard expect one job for each cluster, whose name starts with "tocsin".
      relabelings:
        - {action: replace, targetLabel: job, replacement: tocsin-{{ $.Release.Namespace }}}
    {{- end }}
{{- end }}
{{- if .Values.alertRules.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: tocsin
  labels: {{ toJson (merge (fromYaml $labels) .Values.alertRules.labels) }}
spec: {{- .Files.Get "files/alerts.yml" | required "files/alerts.yml is missing" | nindent 2 }}
{{- end }}
{{- if .Values.alertRules.paging }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: tocsin-paging
  labels: {{ toJson (merge (fromYaml $labels) .Values.alertRules.labels) }}
spec: {{- .Files.Get "files/paging.yml" | required "files/paging.yml is missing" | nindent 2 }}
{{- end }}
