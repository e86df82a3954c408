# Three proxies. Each is named after its pod, and has the certificate of that name from the Secret
# `proxy-certs`: proxy-0.pem, proxy-0.key, and so on, beside ca.pem.
#
# Edit your own copy freely. In the repository, deploy/render-kubernetes generates this file from the Helm chart.

# Evict one proxy at a time when Kubernetes nodes are drained.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: proxy
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: mesh, app.kubernetes.io/component: proxy }
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: proxy
data:
  denied.txt: |
    # Identities and certificates that the proxies reject, one per line, as in: user:alice
  proxy.toml: |
    role = "proxy"

    [tls]
    ca = "/etc/mesh/certs/ca.pem"       # cert and key: MESH__TLS__… of the pod
    deny = "denied.txt"

    [proxy]
    peers = ["proxies:7443"]            # the headless Service: every proxy
    state_dir = "/var/lib/mesh"         # tunnels, renewed certificates and the deny list

    [[ingress]]
    kind = "http"
    listen = "0.0.0.0:8123"
    auth = { tokens_file = "/etc/mesh/tokens/tokens" }

    [[ingress]]                         # kubectl, with the certificates of users
    kind = "http"
    listen = "0.0.0.0:8443"
    auth = { users = true }

    [[grant]]                           # other users and tokens reach nothing
    who = ["user:dev-*", "token:ci"]
    may = ["dial"]
    agents = ["*"]

    [metrics]
    listen = "0.0.0.0:7481"

    [admin]                             # kubectl exec, and kubectl port-forward for the page
    listen = "127.0.0.1:7480"

    [log]
    format = "json"
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: proxy
  labels:
    app.kubernetes.io/component: proxy
    app.kubernetes.io/name: mesh
spec:
  serviceName: proxies
  replicas: 3
  selector:
    matchLabels: { app.kubernetes.io/name: mesh, app.kubernetes.io/component: proxy }
  # Pods start together, because each needs its peers to become ready. Updates replace one at a time.
  podManagementPolicy: Parallel
  # Time for agents to reconnect before the next pod stops.
  minReadySeconds: 15
  template:
    metadata:
      labels:
        app.kubernetes.io/component: proxy
        app.kubernetes.io/name: mesh
    spec:
      enableServiceLinks: false
      # Above the longest drain_deadline. The pod ends as soon as it has drained.
      terminationGracePeriodSeconds: 620
      securityContext:
        fsGroup: 65532
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      volumes:
        - name: config
          configMap: { name: proxy }
        # The whole Secret: a `subPath` could select the pod's own files, but would never be updated.
        - name: certs
          secret: { secretName: "proxy-certs", defaultMode: 288 } # 0440
        - name: tokens
          secret: { secretName: "tokens", defaultMode: 288 }
      automountServiceAccountToken: false
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app.kubernetes.io/name: mesh, app.kubernetes.io/component: proxy }
      containers:
        - name: proxy
          image: mesh
          # The proxy has a thread for each core of the node, or of `limits.cpu` if it is set; quic.shards overrides that.
          resources:
            limits:
              memory: 1Gi
            requests:
              cpu: 100m
              memory: 128Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: config, mountPath: /etc/mesh/config, readOnly: true }
            - { name: certs, mountPath: /etc/mesh/certs, readOnly: true }
            - { name: tokens, mountPath: /etc/mesh/tokens, readOnly: true }
            - { name: state, mountPath: /var/lib/mesh }
          args: [--config, /etc/mesh/config/proxy.toml]
          env:
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: POD_IP
              valueFrom: { fieldRef: { fieldPath: status.podIP } }
            - { name: MESH__TLS__CERT, value: /etc/mesh/certs/$(POD_NAME).pem }
            - { name: MESH__TLS__KEY, value: /etc/mesh/certs/$(POD_NAME).key }
            # For the other proxies, and for agents that can reach pods; the rest come through the Service
            # `agents`. With IPv6 addresses: "[$(POD_IP)]:7443".
            - { name: MESH__QUIC__ADVERTISE, value: "$(POD_IP):7443" }
          ports:
            - { name: quic, containerPort: 7443, protocol: UDP }
            - { name: websocket, containerPort: 7443 }
            - { name: http, containerPort: 8123 }
            - { name: https, containerPort: 8443 }
            - { name: metrics, containerPort: 7481 }
          readinessProbe:
            # The pod has to stay ready until the end of its drain: when a pod is not ready, kube-proxy drops the UDP
            # flows of its agents. A pod that is being deleted gets no new connections anyway, as long as another one
            # can serve them.
            httpGet: { path: "/readyz?exclude=draining", port: metrics }
            periodSeconds: 2
            # An image of 0.6.0 ignores the query, and fails the probe during its drain (33 s).
            failureThreshold: 18
          livenessProbe:
            httpGet: { path: /healthz, port: metrics }
            periodSeconds: 10
            failureThreshold: 3
  volumeClaimTemplates:
    # Argo CD reports a difference unless the kind is written out.
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: "100Mi" }
