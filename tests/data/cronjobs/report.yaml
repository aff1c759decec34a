apiVersion: batch/v1
kind: CronJob
metadata:
  name: report
  namespace: billing
spec:
  schedule: "30 2 * * *"
  timeZone: Europe/Berlin
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      template:
        metadata:
          labels:
            app: report
        spec:
          restartPolicy: Never
          serviceAccountName: reporter
          automountServiceAccountToken: no
          containers:
            - name: report
              image: example.com/report:1.4
              args:
                - "5"
                - |
                  echo one
                  echo two
              resources:
                limits:
                  cpu: 0.5
          volumes:
            - name: key
              secret:
                secretName: key
                defaultMode: 0440
