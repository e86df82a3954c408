{{- include "mesh.values" . }}
{{- if .Values.proxy.enabled }}
{{- $proxy := .Values.proxy }}{{ $labels := include "mesh.labels" "proxy" }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: proxy
  namespace: {{ quote .Release.Namespace }}
  {{- include "mesh.objectLabels" (list $) }}
data:
  {{- include "mesh.denied" . | nindent 2 }}
  {{- include "mesh.configData" (list . "proxy") | nindent 2 }}
  {{- with $proxy.files }}{{ toYaml . | nindent 2 }}{{ end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: proxy
  namespace: {{ quote .Release.Namespace }}
  {{- include "mesh.objectLabels" (list $ ($labels | fromYaml)) }}
spec:
  serviceName: proxies
  replicas: {{ $proxy.replicas }}
  selector:
    matchLabels: {{ $labels }}
  # Pods start together, because each needs its peers to become ready. Updates replace one at a time.
  podManagementPolicy: Parallel
  # Time for agents to reconnect before the next pod stops.
  minReadySeconds: 15
  template:
    {{- include "mesh.pod" (list . "proxy") | nindent 4 }}
      automountServiceAccountToken: false
      {{- if not $proxy.topologySpreadConstraints }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{ $labels }}
      {{- end }}
      containers:
        - name: proxy
          {{- include "mesh.container" (list . "proxy") | nindent 10 }}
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
            - { name: MESH__QUIC__ADVERTISE, value: {{ quote $proxy.advertise }} }
            {{- /* The same keys as in "mesh.configData". */}}
            {{- range $proxy.extraEnv }}
            {{- if not (regexMatch "^MESH__PROXY__(READ_NEEDS_GRANT|END_REVOKED)=false$" (print .name "=" .value)) }}
            {{- list . | toYaml | nindent 12 }}
            {{- end }}
            {{- end }}
          ports:
            - { name: quic, containerPort: 7443, protocol: UDP }
            - { name: websocket, containerPort: 7443 }
            {{- if $proxy.tokensSecret }}
            - { name: http, containerPort: 8123 }
            {{- end }}
            {{- if include "mesh.kubectlIngress" . }}
            - { name: https, containerPort: 8443 }
            {{- end }}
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
        {{- with $proxy.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: { storage: {{ quote $proxy.storage.size }} }
---
# Evict one proxy at a time when Kubernetes nodes are drained.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: proxy
  namespace: {{ quote .Release.Namespace }}
  {{- include "mesh.objectLabels" (list $) }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ $labels }}
{{- end }}
