# Set-up: docs/operations/kubernetes.md
apiVersion: v2
name: tocsin
description: A distributed cron and job scheduler with no external database
type: application
version: 0.11.0
appVersion: 0.11.0
kubeVersion: ">=1.27.0-0"
