# The application: replace it with yours. Only the name of its Service changes.
apiVersion: v1
kind: Service
metadata:
  name: web-origin
spec:
  selector: { app.kubernetes.io/name: web }
  ports:
    - { name: http, port: 80, targetPort: http }
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: web
data:
  LOG_LEVEL: info
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web
spec:
  replicas: 2
  selector:
    matchLabels: { app.kubernetes.io/name: web }
  template:
    metadata:
      labels: { app.kubernetes.io/name: web }
    spec:
      containers:
        - name: web
          image: nginx:stable
          envFrom:
            - configMapRef: { name: web }
            - secretRef: { name: web, optional: true }
          ports:
            - { name: http, containerPort: 80 }
