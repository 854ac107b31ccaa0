# docs/operations/containers.md explains how to install, scale, back up and recover.

# The number of voters: at least 3, and best an odd number. Change it with `helm upgrade`.
replicas: 3

# Whether nodes that all have empty volumes form a new cluster. Leave it unset with `helm install`,
# whose hooks allow that only until the cluster has formed. With `helm template`, and with tools such
# as Argo CD that use it, set true at first, and false when the pods are ready.
bootstrap: null

# The objects are named RELEASE-raft-kv, or RELEASE if that contains "raft-kv" or was installed with
# the chart of 0.2.0. nameOverride replaces "raft-kv" in this rule, and fullnameOverride replaces the
# result. The comments below call that NAME. It cannot change after the installation.
nameOverride: ""
fullnameOverride: ""

image:
  repository: raft-kv
  pullPolicy: IfNotPresent
  # By default, the appVersion of the chart.
  tag: ""
imagePullSecrets: []

tls:
  # A secret with ca.crt, tls.crt and tls.key for all nodes. By default NAME-tls.
  secretName: ""
  # Set this to let cert-manager fill that secret, for example {kind: Issuer, name: raft-kv-ca}. The
  # issuer must be a CA that no other raft-kv cluster uses.
  issuerRef: {}

# Further options of `raft-kv serve`, for example [--state-max=4GiB, --common-name-users].
extraArgs: []

# A pod that has lost its volume becomes a member again when its old node has been silent for this
# time. With "", you have to run `raft-cli member add`.
readmitAfter: 30s

# Whether `helm upgrade` holds back a rollout that would cost the quorum, because a pod is down.
requireHealthy: true

# Start the pods without their nodes, so that you can recover or restore their volumes.
maintenance: false

storage:
  size: 10Gi
  # By default, the default storage class of the cluster.
  className: ""

# Enough for a million keys; see docs/operations/capacity.md. The cache for values gets a tenth of
# the memory limit, unless extraArgs has --value-memory. There is no CPU limit, because a throttled
# leader delays all clients. With a lower memory limit, also lower the request and --state-max.
resources:
  requests:
    cpu: 500m
    memory: 1Gi
  limits:
    memory: 4Gi

# For the pods of hooks and backups. Verifying a backup takes memory for all keys.
jobResources:
  requests:
    cpu: 50m
    memory: 64Mi
  limits:
    memory: 4Gi

antiAffinity:
  # Whether a pod rather waits than shares a machine with another one. Use true in production.
  required: false
  topologyKey: kubernetes.io/hostname
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
# For all pods, also of hooks and backups. The label `app` is reserved.
podLabels: {}

# Any user but root works. It needs an fsGroup to read its key. OpenShift assigns both, so set them to
# null there.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  fsGroup: 65532
  seccompProfile:
    type: RuntimeDefault
securityContext:
  readOnlyRootFilesystem: true
  allowPrivilegeEscalation: false
  capabilities:
    drop: [ALL]

# The pause between the pods of a rollout. It must be longer than DNS caches a name. Otherwise, all
# pods may get new addresses while members and clients still see the old ones.
minReadySeconds: 35

# Whether the member addresses include the namespace. If they do, clients in other namespaces connect
# directly to the leader, but so do the clients in a copy of this namespace. By default, a new release
# uses false, and an existing release keeps its addresses. To change them, see "Remove the namespace
# from member addresses" in docs/operations/containers.md.
qualifiedNames: null

# The Service NAME-client, which balances connections over the ready nodes.
service:
  type: ClusterIP
  annotations: {}

backup:
  # Set this to an existing PersistentVolumeClaim to get a CronJob that saves backups there.
  claimName: ""
  schedule: "0 3 * * *"
  keep: 7
  # A secret with the certificate of the user `backup`. By default NAME-backup, but a job that has
  # the certificate of the nodes keeps it. With `helm template`, there is no default.
  tlsSecretName: ""
