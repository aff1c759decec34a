{{- /* Takes the root and a script of files/. The part of a container that both Jobs share. */ -}}
{{- define "tocsin.script" -}}
{{- $root := first . -}}
image: {{ include "tocsin.nodeImage" $root }}
command: [tini, --, python3, -c]
args:
  - | {{- $root.Files.Get (last .) | trim | nindent 4 }}
env:
  - {name: NODES, value: {{ include "tocsin.addresses" (list $root 7103) | quote }}}
terminationMessagePolicy: FallbackToLogsOnError
resources: {{ toJson $root.Values.jobs.resources }}
{{ include "tocsin.confined" true }}
{{- end -}}

{{- define "tocsin.setup" -}}
backoffLimit: 100
template:
  metadata: {{- include "tocsin.podMetadata" (list (include "tocsin.labels" "setup") .Values.jobs) | nindent 4 }}
  spec:
    restartPolicy: OnFailure
    serviceAccountName: tocsin-setup
    {{- include "tocsin.pod" (list . .Values.jobs) | nindent 4 }}
    containers:
      - name: setup
        {{- include "tocsin.script" (list . "files/finish_setup.py") | nindent 8 }}
        volumeMounts:
          - {name: setup, mountPath: /etc/tocsin-setup, readOnly: true}
          - {name: monitor, mountPath: /etc/tocsin-monitor, readOnly: true}
    volumes:
      - name: setup
        secret:
          secretName: tocsin-setup
          optional: true
          defaultMode: 0440
          items: [{key: admin.cred, path: admin.cred}, {key: access.yaml, path: access.yaml}]
      - name: monitor
        secret:
          secretName: {{ quote .Values.secrets.monitor }}
          items: [{key: ca.crt, path: ca.crt}]
{{- end -}}

{{- $labels := include "tocsin.labels" "setup" -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: tocsin-setup
  labels: {{- $labels | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: tocsin-setup
  labels: {{- $labels | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [configmaps], resourceNames: [tocsin-founding], verbs: [delete]}
  - {apiGroups: [""], resources: [secrets], resourceNames: [tocsin-setup], verbs: [delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: tocsin-setup
  labels: {{- $labels | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: tocsin-setup}
subjects: [{kind: ServiceAccount, name: tocsin-setup, namespace: {{ quote .Release.Namespace }}}]
---
# Not a hook: --wait runs those after the workers are ready, and the workers need this Job's tokens.
{{- $spec := include "tocsin.setup" . }}
apiVersion: batch/v1
kind: Job
metadata:
  # A Job's pod cannot change.
  name: tocsin-setup-{{ sha256sum $spec | trunc 8 }}
  labels: {{- $labels | nindent 4 }}
spec: {{- $spec | nindent 2 }}
---
# A rollback runs the hook of the revision that it returns to, and so with that revision's image.
apiVersion: batch/v1
kind: Job
metadata:
  name: tocsin-check-schema
  labels: {{- include "tocsin.labels" "check-schema" | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  template:
    metadata: {{- include "tocsin.podMetadata" (list (include "tocsin.labels" "check-schema") .Values.jobs) | nindent 6 }}
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      {{- include "tocsin.pod" (list . .Values.jobs) | nindent 6 }}
      containers:
        - name: check
          {{- include "tocsin.script" (list . "files/check_schema.py") | nindent 10 }}
          volumeMounts:
            - {name: monitor, mountPath: /etc/tocsin-monitor, readOnly: true}
      volumes:
        - name: monitor
          secret:
            secretName: {{ quote .Values.secrets.monitor }}
            defaultMode: 0440
            items: [{key: ca.crt, path: ca.crt}, {key: token, path: token}]
