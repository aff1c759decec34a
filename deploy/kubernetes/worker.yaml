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
      # A worker waits for its commands after SIGTERM. Keep this 30 s above TOCSIN_DRAIN_TIMEOUT.
      terminationGracePeriodSeconds: 3600
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: worker
          image: tocsin
          args: [worker, shell, --credentials, /etc/tocsin-worker/default.cred]
          env:
            # A credential created through a forwarded port names localhost.
            - name: TOCSIN_ENDPOINTS
              value: "tocsin-0.nodes.tocsin.svc.cluster.local:7102,\
                tocsin-1.nodes.tocsin.svc.cluster.local:7102,\
                tocsin-2.nodes.tocsin.svc.cluster.local:7102"
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            # The brackets suit IPv4 and IPv6.
            - {name: TOCSIN_HEALTH_PORT, value: "[$(POD_IP)]:8080"}
            # Allow for your longest job.
            - {name: TOCSIN_DRAIN_TIMEOUT, value: 3570s}
          ports:
            - {name: health, containerPort: 8080}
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
            # Raise this if a handler can block the event loop for minutes.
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
      volumes:
        - {name: credentials, secret: {secretName: tocsin-worker, defaultMode: 0440}}
