# A three-member ensemble for Kubernetes 1.28 or later.
# Create the Secret zk-session first; see ../README.md.
apiVersion: v1
kind: ConfigMap
metadata:
  name: zk
data:
  zoo.cfg: |
    dataDir=/data
    clientPort=2181
    tickTime=2000
    initLimit=10
    syncLimit=5
    autopurge.snapRetainCount=3
    autopurge.purgeInterval=1
    4lw.commands.whitelist=srvr,mntr
    metricsProvider.className=org.apache.zookeeper.metrics.prometheus.PrometheusMetricsProvider
    metricsProvider.httpHost=0.0.0.0
    metricsProvider.httpPort=7000
    # Listen at once, even if the pod's DNS record is missing or stale.
    quorumListenOnAllIPs=true
    server.1=zk-1.zk-peers:2888:3888
    server.2=zk-2.zk-peers:2888:3888
    server.3=zk-3.zk-peers:2888:3888
---
apiVersion: v1
kind: Service
metadata:
  name: zk-peers
spec:
  clusterIP: None
  # Members must find each other before any of them can be ready.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: zk
  ports:
    - name: quorum
      port: 2888
    - name: election
      port: 3888
    - name: http
      port: 7000
---
apiVersion: v1
kind: Service
metadata:
  name: zk
spec:
  selector:
    app.kubernetes.io/name: zk
  ports:
    - name: client
      port: 2181
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: zk
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: zk
---
# The peer ports are unauthenticated, so only members may reach them.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: zk
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: zk
  policyTypes: [Ingress]
  ingress:
    - ports:
        - port: 2181
        - port: 7000
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: zk
      ports:
        - port: 2888
        - port: 3888
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: zk
spec:
  serviceName: zk-peers
  replicas: 3
  # A pod's ordinal is its server id.
  ordinals:
    start: 1
  # One member alone never becomes ready, so an ordered start would wait forever.
  podManagementPolicy: Parallel
  # With Parallel, a rolling update can delete a pod while another is down; see ../README.md.
  updateStrategy:
    type: OnDelete
    # Clears the default of an existing StatefulSet, beside which the API server refuses OnDelete.
    rollingUpdate: null
  selector:
    matchLabels:
      app.kubernetes.io/name: zk
  template:
    metadata:
      labels:
        app.kubernetes.io/name: zk
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: zk
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        fsGroup: 1000
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: zk
          image: zk-server:0.1.0
          env:
            - name: ZOO_MY_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
            - name: ZK_SESSION_SECRET_FILE
              value: /run/secrets/session-secret
            - name: ZK_LOG_FORMAT
              value: json
          ports:
            - name: client
              containerPort: 2181
            - name: quorum
              containerPort: 2888
            - name: election
              containerPort: 3888
            - name: http
              containerPort: 7000
          # Allows ten minutes to load the snapshot and replay the log.
          startupProbe:
            httpGet:
              path: /health/live
              port: 7000
            periodSeconds: 2
            failureThreshold: 300
          # Liveness ignores the quorum: restarting the survivors would prolong an outage.
          livenessProbe:
            httpGet:
              path: /health/live
              port: 7000
            periodSeconds: 10
            timeoutSeconds: 6
          readinessProbe:
            httpGet:
              path: /health/ready
              port: 7000
            periodSeconds: 2
            timeoutSeconds: 2
          resources:
            requests:
              cpu: 250m
              memory: 1Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: data
              mountPath: /data
            - name: config
              mountPath: /conf
            - name: session-secret
              mountPath: /run/secrets
      volumes:
        - name: config
          configMap:
            name: zk
        - name: session-secret
          secret:
            secretName: zk-session
            defaultMode: 0440
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 10Gi
