# For the Prometheus operator, whose Prometheus runs in the namespace `monitoring`.
#
# Edit your own copy freely. In the repository, deploy/render-kubernetes generates this file from the Helm chart.

apiVersion: v1
kind: Service
metadata:
  name: agent-metrics
  labels:
    app.kubernetes.io/component: agent
    app.kubernetes.io/name: mesh
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: mesh, app.kubernetes.io/component: agent }
  ports:
    - { name: metrics, port: 7481, targetPort: metrics }
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: mesh
spec:
  # Names the job `mesh`, as alerts and dashboard expect; the default is the name of each Service.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: { app.kubernetes.io/name: mesh }
  endpoints:
    # Otherwise the operator's label `service`, which names the Kubernetes Service, would replace ours.
    - { port: metrics, path: /metrics, interval: "15s", honorLabels: true }
