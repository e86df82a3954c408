# The objects of the fake API server, by path.
services:
  items:
    - metadata: { name: users }
      spec:
        clusterIP: 127.0.0.1
        ports:
          - { name: dns, protocol: UDP, port: 8053 }
          - { name: http, protocol: TCP, port: 8001, targetPort: 1 }
          - { name: admin, protocol: TCP, port: 8080, targetPort: admin }
    - metadata: { name: headless }
      spec: { clusterIP: None, ports: [{ protocol: TCP, port: 80, targetPort: 8080 }] }
    - metadata: { name: vault }
      spec: { clusterIP: 127.0.0.2, ports: [{ protocol: TCP, port: 8200 }] }
    - metadata: { name: web }
      spec: { clusterIP: 127.0.0.1, ports: [{ protocol: TCP, port: 8080 }] }
    - metadata: { name: workloads }
      spec: { clusterIP: 127.0.0.1, ports: [{ protocol: TCP, port: 8080 }] }
configmaps/web:
  data: { LOG_LEVEL: debug, REGION: north }
secrets/web:
  data: { PASSWORD: b3BlbnNlc2FtZQ==, BINARY: /w== }
secrets/other:
  data: { KEY: b3RoZXI= }
deployments/web:
  spec:
    template:
      metadata: { labels: { app: store } }
      spec:
        enableServiceLinks: false
        containers:
          - { name: sidecar, envFrom: [{ secretRef: { name: sidecar } }] }
          - name: web
            envFrom:
              - { configMapRef: { name: web } }
              - { secretRef: { name: web }, prefix: DB_ }
            env:
              - { name: REGION, value: "$(REGION)-1" }
              - { name: URL, value: "db://web:$(DB_PASSWORD)@db" }
              - { name: LITERAL, value: "$$(REGION) $(EMPTY) $x $( $" }
              - { name: EMPTY }
              - { name: TOKEN, valueFrom: { secretKeyRef: { name: web, key: PASSWORD } } }
              - { name: FORBIDDEN, valueFrom: { secretKeyRef: { name: other, key: KEY } } }
              - { name: OPTIONAL, valueFrom: { configMapKeyRef: { name: web, key: none, optional: true } } }
              - { name: MISSING, valueFrom: { configMapKeyRef: { name: web, key: none } } }
              - { name: NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
              - { name: APP, valueFrom: { fieldRef: { fieldPath: "metadata.labels['app']" } } }
              - { name: POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
              - { name: IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
              - { name: LISTEN, value: "$(IP):80" }
deployments/partial:
  spec:
    template:
      spec:
        containers:
          - { name: app, envFrom: [{ secretRef: { name: other } }], env: [{ name: URL, value: "db://$(KEY)@db" }, { name: MODE, value: test }] }
deployments/unreadable:
  spec: { template: { spec: { containers: [{ name: app, envFrom: [{ secretRef: { name: other } }] }] } } }
deployments/malformed:
  spec: opensesame
