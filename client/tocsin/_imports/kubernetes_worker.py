"""Writes the manifests of one worker that serves the queues of imported CronJobs."""

import hashlib
import textwrap
from collections.abc import Mapping

from tocsin._imports.report import Refusal
from tocsin._specs.job_words import dumped
from tocsin.workers.kubernetes_queues import (
    QUEUES_MAX,
    ROLE_RULES,
    Placement,
    queue_map_document,
)

# Not the name of the worker in deploy/kubernetes-worker, so that both can be installed.
NAME = "tocsin-cronjob-worker"
NAMESPACE = "tocsin"
SLOTS_MIN = 32
SLOTS_MAX = 1_000
ROLES_MAX = 200  # of a principal

_HEADER = """\
# One Kubernetes worker for all job files that were imported to this folder.
#
# Whoever can define a job on a queue below can run any image under its service account, and read
# every secret of its namespace. Teams that distrust each other need separate workers.
#
# 1. Review the queues and roles. Set the image, and the endpoints if your nodes have other names.
# 2. Create the worker's credentials:
#      tocsin token create {name} --file worker.cred \\
{roles}
#      kubectl -n {namespace} create secret generic {name} --from-file worker.cred
# 3. Keep a copy, because the next import replaces this file. Apply it with kubectl apply -f.
"""

_DEPLOYMENT = """\
apiVersion: apps/v1
kind: Deployment
metadata: {{name: {name}, namespace: {namespace}}}
spec:
  replicas: 2
  selector:
    matchLabels: {{app.kubernetes.io/name: tocsin, app.kubernetes.io/component: cronjob-worker}}
  template:
    metadata:
      labels: {{app.kubernetes.io/name: tocsin, app.kubernetes.io/component: cronjob-worker}}
      annotations:
        # A worker reads the queue map when it starts. Change this value whenever you edit the map.
        tocsin/queue-map: "{digest}"
        # The cluster autoscaler would cut the grace period to 10 minutes.
        cluster-autoscaler.kubernetes.io/safe-to-evict: "false"
    spec:
      serviceAccountName: {name}
      enableServiceLinks: false
      # A worker waits for its pods after SIGTERM. Keep this 30 s above TOCSIN_DRAIN_TIMEOUT.
      terminationGracePeriodSeconds: 3600
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001
        seccompProfile: {{type: RuntimeDefault}}
      containers:
        - name: worker
          image: tocsin:local  # Set this to the image that you built from deploy/Dockerfile.
          args:
            - worker
            - kubernetes
            - --in-cluster
            - --queue-map=/etc/tocsin-queues/queues.yaml
            - --slots={slots}
            - --credentials=/etc/tocsin-worker/worker.cred
          env:
            - name: TOCSIN_ENDPOINTS
              value: "tocsin-0.nodes.tocsin.svc.cluster.local:7102,\\
                tocsin-1.nodes.tocsin.svc.cluster.local:7102,\\
                tocsin-2.nodes.tocsin.svc.cluster.local:7102"
            - {{name: POD_IP, valueFrom: {{fieldRef: {{fieldPath: status.podIP}}}}}}
            - {{name: TOCSIN_HEALTH_PORT, value: "[$(POD_IP)]:8080"}}
            - {{name: TOCSIN_DRAIN_TIMEOUT, value: 3570s}}  # Allow for your longest job.
          ports: [{{name: health, containerPort: 8080}}]
          startupProbe:
            httpGet: {{path: /livez, port: health}}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 150
            terminationGracePeriodSeconds: 60
          livenessProbe:
            httpGet: {{path: /livez, port: health}}
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 60
          readinessProbe:
            httpGet: {{path: /readyz, port: health}}
            periodSeconds: 5
            timeoutSeconds: 3
          resources:
            requests: {{cpu: 100m, memory: 256Mi}}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {{drop: [ALL]}}
          volumeMounts:
            - {{name: credentials, mountPath: /etc/tocsin-worker, readOnly: true}}
            - {{name: queues, mountPath: /etc/tocsin-queues, readOnly: true}}
      volumes:
        - {{name: credentials, secret: {{secretName: {name}, defaultMode: 0440}}}}
        - {{name: queues, configMap: {{name: {name}}}}}
"""


def manifests(placements: Mapping[str, Placement], job_count: int) -> str:
    """The queue map, a Role for each namespace, and the Deployment. Raises Refusal."""
    if len(placements) > QUEUES_MAX:
        raise Refusal(
            f"a worker serves at most {QUEUES_MAX:,} queues; import to several folders, and give "
            "each worker its own name"
        )
    queue_map = dumped(queue_map_document(placements))
    own = {"name": NAME, "namespace": NAMESPACE}
    config = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": own}
    documents = [
        dumped(config | {"data": {"queues.yaml": queue_map}}),
        dumped({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": own}),
    ]
    for namespace in sorted({each.namespace for each in placements.values()}):
        documents += _access(namespace)
    # Kubernetes does not limit how many CronJobs run at once.
    slots = min(max(job_count, SLOTS_MIN), SLOTS_MAX)
    digest = hashlib.sha256(queue_map.encode()).hexdigest()[:12]
    documents.append(_DEPLOYMENT.format(**own, slots=slots, digest=digest))
    flags = " ".join(f"--role=worker:{queue}" for queue in sorted(placements))
    if len(placements) > ROLES_MAX:
        flags = "--role='worker:*'"
    lines = textwrap.wrap(flags, 88, break_on_hyphens=False)
    roles = " \\\n".join(f"#        {line}" for line in lines)
    return _HEADER.format(**own, roles=roles) + "---\n".join(documents)


def _access(namespace: str) -> list[str]:
    group = "rbac.authorization.k8s.io"
    metadata = {"name": NAME, "namespace": namespace}
    role = {"kind": "Role", "metadata": metadata, "rules": ROLE_RULES}
    binding = {
        "kind": "RoleBinding",
        "metadata": metadata,
        "roleRef": {"apiGroup": group, "kind": "Role", "name": NAME},
        "subjects": [{"kind": "ServiceAccount", "name": NAME, "namespace": NAMESPACE}],
    }
    return [dumped({"apiVersion": f"{group}/v1", **each}) for each in (role, binding)]
