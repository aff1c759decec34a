# Where the pods of jobs run. A pod can mount any secret of its namespace, so the worker and its
# credentials are in another one.
apiVersion: v1
kind: Namespace
metadata:
  name: tocsin-jobs
  labels:
    # Without this, whoever can define a job can start a privileged pod.
    pod-security.kubernetes.io/enforce: baseline
---
# The pods of jobs run as this account, which has no permissions.
apiVersion: v1
kind: ServiceAccount
metadata: {name: tocsin-job, namespace: tocsin-jobs}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: tocsin-kubernetes-worker, namespace: tocsin-jobs}
rules:
  - {apiGroups: [batch], resources: [jobs], verbs: [create, list, watch, patch, delete]}
  - {apiGroups: [""], resources: [pods], verbs: [list, watch]}
  - {apiGroups: [""], resources: [pods/log], verbs: [get]}
  # Only an event says why a pod was refused.
  - {apiGroups: [""], resources: [events], verbs: [list]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: tocsin-kubernetes-worker, namespace: tocsin-jobs}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: tocsin-kubernetes-worker}
subjects:
  - {kind: ServiceAccount, name: tocsin-kubernetes-worker, namespace: tocsin}
