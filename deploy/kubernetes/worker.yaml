apiVersion: apps/v1
kind: Deployment
metadata:
  name: tocsin-worker
spec:
  replicas: 2
  selector:
    matchLabels: {app.kubernetes.io/name: tocsin, app.kubernetes.io/component: worker}
  template:
    metadata:
      labels: {app.kubernetes.io/name: tocsin, app.kubernetes.io/component: worker}
      annotations:
        # The cluster autoscaler would cut the grace period to 10 minutes.
        cluster-autoscaler.kubernetes.io/safe-to-evict: "false"
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # A worker waits for its commands after SIGTERM. Allow for your longest job.
      terminationGracePeriodSeconds: 3600
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: worker
          image: tocsin
          args: [worker, shell, --credentials, /etc/tocsin-worker/default.cred, --max-stuck=1]
          env:
            # A credential created through a forwarded port names localhost.
            - name: TOCSIN_ENDPOINTS
              value: "tocsin-0.nodes.tocsin.svc.cluster.local:7102,\
                tocsin-1.nodes.tocsin.svc.cluster.local:7102,\
                tocsin-2.nodes.tocsin.svc.cluster.local:7102"
          resources:
            requests: {cpu: 100m, memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: credentials, mountPath: /etc/tocsin-worker, readOnly: true}
      volumes:
        - {name: credentials, secret: {secretName: tocsin-worker, defaultMode: 0440}}
