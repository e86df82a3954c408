# The agent in front of the application, with the identity of the Secret `web-agent-certs`: ca.pem, shop.pem, shop.key.

# Clients keep this name, and now reach the agent.
apiVersion: v1
kind: Service
metadata:
  name: web
spec:
  selector: { app.kubernetes.io/name: mesh, app.kubernetes.io/component: web-agent }
  ports:
    - { name: http, port: 80, targetPort: http }
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: web-agent
data:
  agent.toml: |
    role = "agent"

    [tls]
    ca = "/etc/mesh/certs/ca.pem"
    cert = "/etc/mesh/certs/shop.pem"
    key = "/etc/mesh/certs/shop.key"

    [agent]
    # For proxies outside this cluster, use the address of their load balancer.
    proxies = ["proxies.mesh:7443"]
    # Every user with a grant for this agent reaches these: narrow them as needed.
    allow = ["*.shop.svc.cluster.local:*"]

    # The other Services, and the variables of the Deployment `web`, as far as role.yaml permits.
    [kubernetes]
    namespace = "shop"
    # Receives renewed certificates, so that a new pod starts after the first one has expired.
    secret = "web-agent-certs"

    [[service]]
    name = "web"
    address = "web-origin.shop.svc.cluster.local:80"
    protocol = "http"
    listen = "0.0.0.0:8080"

    [[workload]]
    name = "web"
    who = ["user:dev-*"]
    intercept = ["web"]

    [metrics]
    listen = "0.0.0.0:7481"

    [admin]
    listen = "127.0.0.1:7480"

    [log]
    format = "json"
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web-agent
  labels: { app.kubernetes.io/name: mesh, app.kubernetes.io/component: web-agent }
spec:
  # Sessions reach only the newest process of an identity.
  replicas: 1
  selector:
    matchLabels: { app.kubernetes.io/name: mesh, app.kubernetes.io/component: web-agent }
  # The new pod connects before the old one stops.
  strategy:
    rollingUpdate: { maxSurge: 1, maxUnavailable: 0 }
  template:
    metadata:
      labels: { app.kubernetes.io/name: mesh, app.kubernetes.io/component: web-agent }
    spec:
      serviceAccountName: web-agent
      enableServiceLinks: false
      # Above agent.drain_deadline (30s).
      terminationGracePeriodSeconds: 45
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: agent
          image: mesh
          args: [--config, /etc/mesh/config/agent.toml]
          ports:
            - { name: http, containerPort: 8080 }
            - { name: metrics, containerPort: 7481 }
          # Not /readyz: clients must reach the application also while no proxy is connected.
          readinessProbe:
            httpGet: { path: /healthz, port: metrics }
            periodSeconds: 5
          livenessProbe:
            httpGet: { path: /healthz, port: metrics }
            periodSeconds: 10
            failureThreshold: 3
          # The agent closes its listener on SIGTERM, so the Service must drop the pod first. Needs Kubernetes 1.30.
          lifecycle:
            preStop: { sleep: { seconds: 5 } }
          resources:
            requests: { cpu: 50m, memory: 64Mi }
            limits: { memory: 512Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: config, mountPath: /etc/mesh/config, readOnly: true }
            - { name: certs, mountPath: /etc/mesh/certs, readOnly: true }
      volumes:
        - name: config
          configMap: { name: web-agent }
        - name: certs
          secret: { secretName: web-agent-certs, defaultMode: 288 }   # 0440
