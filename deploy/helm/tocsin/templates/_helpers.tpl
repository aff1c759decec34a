{{/* Names are fixed, because they are in the cluster file. A namespace holds one cluster. */}}

{{/* The node ids, which are also the names of their pods, separated by spaces. */}}
{{- define "tocsin.nodes" -}}
{{- range $index, $letter := slice (list "a" "b" "c" "d" "e") 0 (int .Values.nodes.count) -}}
{{ if $index }} {{ end }}tocsin-{{ $letter }}-0
{{- end -}}
{{- end }}

{{/* Takes the root and a port. Every node's address, separated by commas. */}}
{{- define "tocsin.addresses" -}}
{{- $root := first . }}{{ $port := last . -}}
{{- range $index, $node := splitList " " (include "tocsin.nodes" $root) -}}
{{ if $index }},{{ end }}{{ $node }}.nodes.{{ $root.Release.Namespace }}.svc:{{ $port }}
{{- end -}}
{{- end }}

{{- define "tocsin.nodeImage" -}}
{{ .Values.nodes.image | default .Values.image | quote }}
{{- end }}

{{/* Takes a component. */}}
{{- define "tocsin.labels" -}}
app.kubernetes.io/name: tocsin
app.kubernetes.io/component: {{ . }}
{{- end }}

{{/* Takes the root and a section of the values. What the specs of all pods have in common. */}}
{{- define "tocsin.pod" -}}
{{- $root := first . }}{{ $own := last . -}}
enableServiceLinks: false
securityContext: {{ toJson $root.Values.podSecurityContext }}
{{- with $root.Values.imagePullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- range $key := list "priorityClassName" "nodeSelector" "tolerations" }}
{{- with get $own $key }}
{{ $key }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}

{{/* Takes a pod's own labels as YAML, and a section of the values. */}}
{{- define "tocsin.podMetadata" -}}
labels: {{ toJson (merge (fromYaml (first .)) (last .).podLabels) }}
{{- with (last .).podAnnotations }}
annotations: {{ toJson . }}
{{- end }}
{{- end }}

{{/* Takes whether the root file system is read-only. */}}
{{- define "tocsin.confined" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: {{ . }}
  capabilities: {drop: [ALL]}
{{- end }}

{{/* Takes a `credential` value. A volume with only that key of its Secret. */}}
{{- define "tocsin.credential" -}}
name: credentials
secret:
  secretName: {{ quote .secret }}
  defaultMode: 0440
  items: [{key: {{ quote .key }}, path: default.cred}]
{{- end }}

{{/* Takes the root, a name for messages and a section of the values, which must name no Secret of the nodes or the admin. */}}
{{- define "tocsin.unprivileged" -}}
{{- $secrets := (first .).Values.secrets }}{{ $name := index . 1 }}{{ $own := last . -}}
{{- $text := toJson (pick $own "credential" "env" "envFrom" "volumes") -}}
{{- range concat (list "tocsin-setup" $secrets.cluster) $secrets.nodes -}}
{{- if regexMatch (printf `"(secret|secretName|name)":"%s"` (regexQuoteMeta .)) $text -}}
{{- fail (printf "%s must not use the Secret %s: give it a credential of its own from tocsin token create" $name .) -}}
{{- end -}}
{{- end -}}
{{- if eq $own.credential.key "admin.cred" -}}
{{- fail (printf "%s must not use admin.cred: give it a credential of its own from tocsin token create" $name) -}}
{{- end -}}
{{- end }}
