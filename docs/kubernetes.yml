# Three nodes in Kubernetes 1.28 or newer. docs/operations/containers.md explains this file.
# It is generated from the Helm chart in packaging/helm by xtask/src/pods/manifest.sh.
---
# Gives each pod its name.
apiVersion: v1
kind: Service
metadata:
  name: raft-kv
spec:
  clusterIP: None
  ipFamilyPolicy: PreferDualStack
  # The nodes must find each other before any of them is ready.
  publishNotReadyAddresses: true
  selector:
    app: raft-kv
  ports:
    - name: raft-kv
      port: 7101
---
# Balances the connections of clients over the ready nodes.
apiVersion: v1
kind: Service
metadata:
  name: raft-kv-client
spec:
  type: ClusterIP
  selector:
    app: raft-kv
  ports:
    - name: raft-kv
      port: 7101
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raft-kv
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app: raft-kv
---
# These settings are not in the pod template, so that scaling restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: raft-kv-members
data:
  RAFT_KV_CLUSTER: 1=raft-kv-1.raft-kv:7101,2=raft-kv-2.raft-kv:7101,3=raft-kv-3.raft-kv:7101
  RAFT_KV_JOIN: "true"
---
# While this ConfigMap exists, nodes with empty volumes may form a new cluster. Helm deletes it when
# the cluster has formed. Without Helm, delete it yourself, also from your copy of this file.
apiVersion: v1
kind: ConfigMap
metadata:
  name: raft-kv-bootstrap
  annotations:
    helm.sh/hook: pre-install
data:
  RAFT_KV_JOIN: "false"
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raft-kv
spec:
  serviceName: raft-kv
  replicas: 3
  # Node ids start at 1, and each pod's number is the id of its node.
  ordinals:
    start: 1
  # By default, a pod starts only when the one before it is ready. No node is ready without a quorum.
  podManagementPolicy: Parallel
  # A rollout must be slower than DNS caches, or members and clients know no current address.
  minReadySeconds: 35
  selector:
    matchLabels:
      app: raft-kv
  template:
    metadata:
      labels:
        app: raft-kv
    spec:
      automountServiceAccountToken: false
      # The variables for a Service named raft-kv would look like options of the node.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        fsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app: raft-kv
      terminationGracePeriodSeconds: 30
      containers:
        - name: raft-kv
          image: raft-kv:0.2.0
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
          # `[::]` means all addresses of IPv4 and IPv6, and also works on hosts without IPv6.
          args:
            - serve
            - --listen=[::]:7101
            - --data-dir=/data/node
            - --tls-dir=/tls
            - --readmit-after=30s
          # The port opens when the state is loaded. A restart would only begin again, so wait an hour.
          startupProbe:
            httpGet:
              path: /livez
              port: 7101
              scheme: HTTPS
            periodSeconds: 2
            failureThreshold: 1800
          livenessProbe:
            httpGet:
              path: /livez
              port: 7101
              scheme: HTTPS
            periodSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet:
              path: /readyz
              port: 7101
              scheme: HTTPS
            periodSeconds: 5
            timeoutSeconds: 3
          env:
            - name: RAFT_KV_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
          # The second ConfigMap overrides the first.
          envFrom:
            - configMapRef:
                name: raft-kv-members
            - configMapRef:
                name: raft-kv-bootstrap
                optional: true
          ports:
            - name: raft-kv
              containerPort: 7101
          resources:
            limits:
              memory: 4Gi
            requests:
              cpu: 500m
              memory: 1Gi
          volumeMounts:
            - name: data
              mountPath: /data
            - name: tls
              mountPath: /tls
              readOnly: true
      volumes:
        - name: tls
          secret:
            secretName: raft-kv-tls
            # Both binaries refuse a key that everyone can read. The group is that of fsGroup.
            defaultMode: 0440
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 10Gi
