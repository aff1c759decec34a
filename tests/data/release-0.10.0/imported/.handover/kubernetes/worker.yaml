# One Kubernetes worker for all job files that were imported to this folder.
#
# Whoever can define a job on a queue below can run any image under its service account, and read
# every secret of its namespace. Teams that distrust each other need separate workers.
#
# 1. Review the queues and roles. Set the image, and the endpoints if your nodes have other names.
# 2. Create the worker's credentials:
#      tocsin token create tocsin-cronjob-worker --file worker.cred \
#        --role=worker:kubernetes.shop
#      kubectl -n tocsin create secret generic tocsin-cronjob-worker --from-file worker.cred
# 3. Keep a copy, because the next import replaces this file. Apply it with kubectl apply -f.
apiVersion: v1
kind: ConfigMap
metadata:
  name: tocsin-cronjob-worker
  namespace: tocsin
data:
  queues.yaml: |
    queues:
      kubernetes.shop:
        namespace: shop
        service_account: default
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: tocsin-cronjob-worker
  namespace: tocsin
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: tocsin-cronjob-worker
  namespace: shop
rules:
- apiGroups:
  - batch
  resources:
  - jobs
  verbs:
  - create
  - list
  - watch
  - patch
  - delete
- apiGroups:
  - ''
  resources:
  - pods
  verbs:
  - list
  - watch
- apiGroups:
  - ''
  resources:
  - pods/log
  verbs:
  - get
- apiGroups:
  - ''
  resources:
  - events
  verbs:
  - list
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: tocsin-cronjob-worker
  namespace: shop
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: tocsin-cronjob-worker
subjects:
- kind: ServiceAccount
  name: tocsin-cronjob-worker
  namespace: tocsin
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: tocsin-cronjob-worker, namespace: tocsin}
spec:
  replicas: 2
  selector:
    matchLabels: {app.kubernetes.io/name: tocsin, app.kubernetes.io/component: cronjob-worker}
  template:
    metadata:
      labels: {app.kubernetes.io/name: tocsin, app.kubernetes.io/component: cronjob-worker}
      annotations:
        # A worker reads the queue map when it starts. Change this value whenever you edit the map.
        tocsin/queue-map: "7ebab555d162"
        # The cluster autoscaler would cut the grace period to 10 minutes.
        cluster-autoscaler.kubernetes.io/safe-to-evict: "false"
    spec:
      serviceAccountName: tocsin-cronjob-worker
      enableServiceLinks: false
      # A worker waits for its pods after SIGTERM. Keep this 30 s above TOCSIN_DRAIN_TIMEOUT.
      terminationGracePeriodSeconds: 3600
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: worker
          image: tocsin:local  # Set this to the image that you built from deploy/Dockerfile.
          args:
            - worker
            - kubernetes
            - --in-cluster
            - --queue-map=/etc/tocsin-queues/queues.yaml
            - --slots=32
            - --credentials=/etc/tocsin-worker/worker.cred
          env:
            - name: TOCSIN_ENDPOINTS
              value: "tocsin-0.nodes.tocsin.svc.cluster.local:7102,\
                tocsin-1.nodes.tocsin.svc.cluster.local:7102,\
                tocsin-2.nodes.tocsin.svc.cluster.local:7102"
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: TOCSIN_HEALTH_PORT, value: "[$(POD_IP)]:8080"}
            - {name: TOCSIN_DRAIN_TIMEOUT, value: 3570s}  # Allow for your longest job.
          ports: [{name: health, containerPort: 8080}]
          startupProbe:
            httpGet: {path: /livez, port: health}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 150
            terminationGracePeriodSeconds: 60
          livenessProbe:
            httpGet: {path: /livez, port: health}
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 60
          readinessProbe:
            httpGet: {path: /readyz, port: health}
            periodSeconds: 5
            timeoutSeconds: 3
          resources:
            requests: {cpu: 100m, memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: credentials, mountPath: /etc/tocsin-worker, readOnly: true}
            - {name: queues, mountPath: /etc/tocsin-queues, readOnly: true}
      volumes:
        - {name: credentials, secret: {secretName: tocsin-cronjob-worker, defaultMode: 0440}}
        - {name: queues, configMap: {name: tocsin-cronjob-worker}}
