# Who may connect to the pods, and the Services of the proxies.
#
# Edit your own copy freely. In the repository, deploy/render-kubernetes generates this file from the Helm chart.

apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: proxy
spec:
  podSelector:
    matchLabels: { app.kubernetes.io/name: mesh, app.kubernetes.io/component: proxy }
  policyTypes: [Ingress]
  ingress:
    # Agents, other proxies and users that authenticate with certificates.
    - ports:
        - { port: quic, protocol: UDP }
        - { port: websocket }
        - { port: https }
    # Users: pods of this cluster, which authenticate with a token.
    - from:
        - namespaceSelector: {}
      ports:
        - { port: http }
    - from:
        - namespaceSelector:
            matchLabels: { kubernetes.io/metadata.name: "monitoring" }
      ports:
        - { port: metrics }
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: agent
spec:
  podSelector:
    matchLabels: { app.kubernetes.io/name: mesh, app.kubernetes.io/component: agent }
  policyTypes: [Ingress]
  ingress:
    - from:
        - namespaceSelector:
            matchLabels: { kubernetes.io/metadata.name: "monitoring" }
      ports:
        - { port: metrics }
---
# Discovery of proxies, for their peers and for agents in this cluster.
apiVersion: v1
kind: Service
metadata:
  name: proxies
  labels:
    app.kubernetes.io/component: proxy
    app.kubernetes.io/name: mesh
spec:
  clusterIP: None
  # A proxy must find its peers before it can become ready.
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: mesh, app.kubernetes.io/component: proxy }
  ports:
    - { name: quic, port: 7443, targetPort: quic, protocol: UDP }
    - { name: websocket, port: 7443, targetPort: websocket }
    - { name: metrics, port: 7481, targetPort: metrics }
---
# For agents and users outside this cluster. UDP and TCP in one LoadBalancer need a provider that
# supports it; otherwise use two Services that share one address.
apiVersion: v1
kind: Service
metadata:
  name: agents
  # Without ServerSideApply, Argo CD merges the ports by their numbers alone, as `kubectl apply` does without --server-side.
  annotations:
    argocd.argoproj.io/sync-options: ServerSideApply=true
spec:
  type: LoadBalancer
  # With Local, proxies see the agents' own addresses, and packets take no second hop. Behind MetalLB in layer 2 mode,
  # agents then reach only one node's proxies: see "Traffic policy" in docs/reference/kubernetes.md.
  externalTrafficPolicy: Local
  selector: { app.kubernetes.io/name: mesh, app.kubernetes.io/component: proxy }
  # `mesh kube login` expects the port `https` at the same address as the proxies.
  ports:
    - name: quic
      port: 7443
      protocol: UDP
      targetPort: quic
    - name: websocket
      port: 7443
      targetPort: websocket
    - name: https
      port: 8443
      targetPort: https
---
# For pods that have a token: http://users.mesh:8123/client/…
apiVersion: v1
kind: Service
metadata:
  name: users
spec:
  selector: { app.kubernetes.io/name: mesh, app.kubernetes.io/component: proxy }
  ports:
    - { name: http, port: 8123, targetPort: http }
