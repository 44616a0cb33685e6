image:
  repository: localhost/trmq  # no image is published: build it, push it to your registry, and name it here
  tag: ""  # empty: the chart's appVersion
  pullPolicy: IfNotPresent
  pullSecrets: []  # such as [{name: registry}]

clusterDomain: cluster.local

# `required` gives each voter of a group, and each name server, a node of its own. `preferred` also fits a cluster with fewer nodes.
antiAffinity: required

# Spreads the voters of a group, and the name servers, over zones: `preferred`, `required`, or `none` for the scheduler's default.
# With `required`, a pod waits if its zone is full or the nodes have no zone. A disk stays in its zone, so choose it only at the installation.
zoneSpread: preferred

# `auto` and `on` protect the release: clients and the console need a user, the name servers take changes only from the servers and the
# operator, and metrics need a token. If you give the brokers no users (authenticationEnabled), the chart generates them in the Secret
# RELEASE-generated-users. `auto` refuses to do that for a release that runs without users, because its clients have none.
# `off` starts all servers with --no-users. Brokers to which you have given users still check them.
#
# `helm template` and Argo CD cannot read the cluster, so there `auto` means `on`. They also draw other passwords each time, which
# Kubernetes then refuses. So with them, create the Secret yourself.
#
# The chart finds the users in broker.envSecret, broker.env and broker.config, but not in a file such as that of tls.config.file.
# Create the Secret first, or set `on`. Spell its variables with underscores, as below: another spelling needs Helm to read the Secret.
#   TRMQ_AUTHENTICATION_ENABLED, TRMQ_SIGNATURE_NONCE_REQUIRED, TRMQ_METRICS_TOKEN
#   TRMQ_INIT_AUTHENTICATION_USER, TRMQ_SECOND_INIT_AUTHENTICATION_USER
#   TRMQ_INNER_CLIENT_AUTHENTICATION_CREDENTIALS, TRMQ_SECOND_INNER_CLIENT_AUTHENTICATION_CREDENTIALS
protection: auto

broker:
  groups: [a]  # one StatefulSet for each brokerName
  voters: 3  # 3 or 5 in each group. Run `trmq ha voters` once for each voter: after you raise this, or before you lower it.
  config: {}  # keys of broker.conf, such as {flushDiskType: ASYNC_FLUSH}; they become arguments, so put passwords into envSecret
  envSecret: ""  # a Secret with variables, such as TRMQ_INIT_AUTHENTICATION_USER
  filesSecret: ""  # a Secret whose files appear in /etc/trmq, such as certificates
  storage: {size: 50Gi, className: ""}  # fixed at the installation; to grow a disk, patch its PersistentVolumeClaim
  resources:
    requests: {cpu: "1", memory: 1Gi}  # a low CPU limit causes elections
  terminationGracePeriodSeconds: 60  # after SIGTERM: gRPC needs 9 s, and then an elected master 50 s
  podAnnotations: {}
  podLabels: {}
  # These have the form that they have in a pod. They add to what the chart sets.
  nodeSelector: {}
  tolerations: []
  affinity: {}
  env: []
  volumes: []
  volumeMounts: []

namesrv:
  replicas: 2
  config: {}  # keys of namesrv.conf
  envSecret: ""  # its variables begin with TRMQ_NAMESRV_
  filesSecret: ""
  storage: {size: 1Gi, className: ""}
  resources:
    requests: {cpu: 100m, memory: 128Mi}
  terminationGracePeriodSeconds: 60
  podAnnotations: {}
  podLabels: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  env: []
  volumes: []
  volumeMounts: []

grpc:  # a Service in front of the gRPC ports of all ready brokers
  enabled: true
  serviceType: ClusterIP  # LoadBalancer for clients outside Kubernetes
  annotations: {}  # such as those that make a cloud's balancer internal
  loadBalancerClass: ""
  loadBalancerSourceRanges: []  # such as [10.0.0.0/8]
  externalTrafficPolicy: ""
  sessionAffinity: None  # or ClientIP; no client needs it
  preStopSeconds: 10  # a stopping broker serves on for so long, until the balancer has dropped it

proxy:  # `trmq proxy` behind a Service. Remoting clients take its port 9876 for their name server, and then find a new master at once.
  enabled: false
  replicas: 2
  advertise: ""  # the host name in its routes; empty: the Service's, which only clients inside Kubernetes reach
  moreGroupNumbers: []  # the Service has the ports of these group numbers too; needed after you have removed a group
  serviceType: ClusterIP  # or LoadBalancer; the next four values are as for `grpc`
  annotations: {}
  loadBalancerClass: ""
  loadBalancerSourceRanges: []
  externalTrafficPolicy: ""  # Local keeps a client's address
  config: {}  # keys of proxy.conf
  envSecret: ""
  filesSecret: ""
  resources:
    requests: {cpu: 500m, memory: 128Mi}
  podAnnotations: {}
  podLabels: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  env: []
  volumes: []
  volumeMounts: []

# HAProxy behind a Service whose ports 10911, 10921, ... lead to the masters of broker.groups. The routes of all clients then name it.
# The position in that list gives a group its port, so add groups only at the end.
haproxy:
  enabled: false
  image: docker.io/library/haproxy:2.6
  replicas: 2
  advertise: ""  # this and the next values are as for `proxy`
  serviceType: ClusterIP
  annotations: {}
  loadBalancerClass: ""
  loadBalancerSourceRanges: []
  externalTrafficPolicy: ""
  resources:
    requests: {cpu: 100m, memory: 128Mi}
  podAnnotations: {}
  podLabels: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}

console:  # without access control, everybody who reaches it can read and send messages
  enabled: false
  hosts: []  # the names by which browsers reach it, such as that of your Ingress
  allowChanges: false  # without access control, everybody who reaches it can also change topics, groups, offsets and masters
  allowDeletions: false  # like allowChanges; they can also purge and delete topics, and change their retention
  readOnly: false  # it refuses every change, also sending
  envSecret: ""  # with users of your own: TRMQ_ACCESS_KEY and TRMQ_SECRET_KEY
  filesSecret: ""
  resources:
    requests: {cpu: 50m, memory: 128Mi}
  podAnnotations: {}
  podLabels: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  env: []
  volumes: []
  volumeMounts: []

backup:  # one volume at /var/backups/trmq of all brokers. It must be ReadWriteMany, and writable for user 10001.
  enabled: false
  existingClaim: ""  # empty: the chart makes a claim with the next two values, and `helm uninstall` keeps it
  className: ""
  size: 100Gi

serviceAccount:  # of all pods. trmq itself needs no right in Kubernetes.
  create: false
  name: ""  # empty: the release's name with `create`, else the namespace's default
  annotations: {}
  mountToken: false

podMonitor:  # needs the Prometheus Operator
  enabled: false
  interval: 15s
  labels: {}

prometheusRule:  # the rules of alerts.yml, for this release; needs podMonitor
  enabled: false
  labels: {}
  without: []  # alerts to leave out, such as [TrmqConsumerLag]
