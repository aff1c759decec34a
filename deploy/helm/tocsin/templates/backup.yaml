{{- $own := .Values.backup }}
{{- if $own.enabled }}
{{- include "tocsin.unprivileged" (list . "backup" $own) }}
{{- $labels := include "tocsin.labels" "backup" }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: tocsin-backup
  labels: {{- $labels | nindent 4 }}
spec:
  schedule: {{ quote $own.schedule }}
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      # A backup that hangs would prevent all later ones.
      activeDeadlineSeconds: {{ int $own.timeoutSeconds }}
      template:
        metadata: {{- include "tocsin.podMetadata" (list $labels $own) | nindent 10 }}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          {{- include "tocsin.pod" (list . $own) | nindent 10 }}
          containers:
            - name: backup
              image: {{ include "tocsin.nodeImage" . }}
              command: [tini, -g, --, sh, -c]
              args:
                - | {{- .Files.Get "files/backup.sh" | trim | nindent 18 }}
              env:
                - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
                - {name: KEEP, value: "{{ int $own.keep }}"}
                - {name: TOCSIN_CREDENTIALS, value: /etc/tocsin-backup/default.cred}
                - {name: TOCSIN_ENDPOINTS, value: {{ include "tocsin.addresses" (list . 7102) | quote }}}
              resources: {{ toJson $own.resources }}
              {{- include "tocsin.confined" true | nindent 14 }}
              volumeMounts:
                - {name: credentials, mountPath: /etc/tocsin-backup, readOnly: true}
                - {name: backups, mountPath: /backups}
                - {name: tmp, mountPath: /tmp}
          volumes:
            - {{ include "tocsin.credential" $own.credential | indent 14 | trim }}
            - name: backups
              persistentVolumeClaim:
                claimName: {{ required "backup.claim is required: name an existing PersistentVolumeClaim" $own.claim | quote }}
            - {name: tmp, emptyDir: {}}
{{- end }}
