"""CronJob manifests for tests."""

import json


def cron_job(name="tidy", namespace="shop", account=None, **spec):
    pod = {"restartPolicy": "Never", "containers": [{"name": "main", "image": "busybox"}]}
    if account:
        pod["serviceAccountName"] = account
    return {
        "apiVersion": "batch/v1",
        "kind": "CronJob",
        "metadata": {"name": name, "namespace": namespace} if namespace else {"name": name},
        "spec": {
            "schedule": "0 3 * * *",
            "timeZone": "UTC",
            "concurrencyPolicy": "Forbid",
            "jobTemplate": {"spec": {"template": {"spec": pod}}},
            **spec,
        },
    }


def manifest(*items):
    return json.dumps({"apiVersion": "v1", "kind": "List", "items": items})
