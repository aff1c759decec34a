apiVersion: v1
kind: Service
metadata:
  name: nodes
spec:
  clusterIP: None
  # Nodes must find each other to elect a leader, and are not ready until they have.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: tocsin, app.kubernetes.io/component: node}
  ports:
    - {name: raft, port: 7101, appProtocol: tls}
    - {name: api, port: 7102, appProtocol: tls}
    - {name: http, port: 7103, appProtocol: https}
    - {name: web, port: 7104, appProtocol: https}
---
apiVersion: v1
kind: Service
metadata:
  name: tocsin
spec:
  selector: {app.kubernetes.io/name: tocsin, app.kubernetes.io/component: node}
  ports:
    - {name: api, port: 7102, appProtocol: tls}
    - {name: web, port: 7104, appProtocol: https}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: tocsin
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: tocsin, app.kubernetes.io/component: node}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: tocsin
spec:
  serviceName: nodes
  replicas: 3
  # The first pod cannot become ready alone.
  podManagementPolicy: Parallel
  # A rolling update ignores the disruption budget, and can delete a pod while another is down.
  # Run roll.sh after each change instead.
  updateStrategy: {type: OnDelete}
  minReadySeconds: 10
  selector:
    matchLabels: {app.kubernetes.io/name: tocsin, app.kubernetes.io/component: node}
  template:
    metadata:
      labels: {app.kubernetes.io/name: tocsin, app.kubernetes.io/component: node}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: tocsin, app.kubernetes.io/component: node}
      containers:
        - name: node
          image: tocsin
          command: [tini, --, sh, -c]
          # The optional ConfigMap tocsin-flags holds one-time flags, such as --rejoin, by pod name.
          args:
            - >-
              grep -q ' / /var/lib/tocsin ' /proc/self/mountinfo && unset TOCSIN_VOLUME_SIZE;
              exec tocsin node --node "$POD" -c /etc/tocsin/cluster.yaml --data-dir /var/lib/tocsin
              `cat "/etc/tocsin-flags/$POD" 2>/dev/null`
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            # The claim's size, for a storage class that gives a folder instead of a file system.
            - {name: TOCSIN_VOLUME_SIZE, value: 20480MiB}
            - {name: TOCSIN_RAFT__CERTS, value: /etc/tocsin}
            # To be able to undo an upgrade, set this to the previous release's schema, "13".
            - {name: TOCSIN_HOLD_SCHEMA, value: ""}
          ports:
            - {name: raft, containerPort: 7101}
            - {name: api, containerPort: 7102}
            - {name: http, containerPort: 7103}
            - {name: web, containerPort: 7104}
          # The port opens once the snapshot is loaded.
          startupProbe:
            httpGet: {path: /livez, port: http, scheme: HTTPS}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 120
          livenessProbe:
            httpGet: {path: /livez, port: http, scheme: HTTPS}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http, scheme: HTTPS}
            periodSeconds: 5
            timeoutSeconds: 3
          # No CPU limit: a throttled leader misses heartbeats.
          resources:
            requests: {cpu: "1", memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: config, mountPath: /etc/tocsin, readOnly: true}
            - {name: flags, mountPath: /etc/tocsin-flags, readOnly: true}
            - {name: data, mountPath: /var/lib/tocsin}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: config, secret: {secretName: tocsin-nodes, defaultMode: 0440}}
        - {name: flags, configMap: {name: tocsin-flags, optional: true}}
        - {name: tmp, emptyDir: {}}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
