{{- if .Values.proxy.enabled }}
{{- $service := .Values.proxy.service }}{{ $labels := include "mesh.labels" "proxy" }}
{{- $nodePort := "" }}
{{- if and $service.nodePort (ne $service.type "ClusterIP") }}{{ $nodePort = print ", nodePort: " $service.nodePort }}{{ end }}
# Discovery of proxies, for their peers and for agents in this cluster.
apiVersion: v1
kind: Service
metadata:
  name: proxies
  namespace: {{ quote .Release.Namespace }}
  labels: {{ $labels }}
spec:
  clusterIP: None
  # A proxy must find its peers before it can become ready.
  publishNotReadyAddresses: true
  selector: {{ $labels }}
  ports:
    - { name: quic, port: 7443, targetPort: quic, protocol: UDP }
    - { name: websocket, port: 7443, targetPort: websocket }
    - { name: metrics, port: 7481, targetPort: metrics }
---
# For agents and users outside this cluster.
apiVersion: v1
kind: Service
metadata:
  name: agents
  namespace: {{ quote .Release.Namespace }}
  {{- with $service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $service.type }}
  {{- if or (ne $service.type "ClusterIP") $service.externalIPs }}
  externalTrafficPolicy: {{ $service.externalTrafficPolicy }}
  {{- end }}
  {{- range $key := list "externalIPs" "loadBalancerIP" "loadBalancerClass" "loadBalancerSourceRanges" }}
  {{- with get $service $key }}
  {{- dict $key . | toYaml | nindent 2 }}
  {{- end }}
  {{- end }}
  selector: {{ $labels }}
  ports:
    - { name: quic, port: {{ $service.port }}, targetPort: quic, protocol: UDP{{ $nodePort }} }
    - { name: websocket, port: {{ $service.port }}, targetPort: websocket{{ $nodePort }} }
    {{- if include "mesh.kubectlIngress" . }}
    - { name: https, port: 8443, targetPort: https }
    {{- end }}
    {{- with $service.extraPorts }}{{ toYaml . | nindent 4 }}{{ end }}
{{- if .Values.proxy.tokensSecret }}
---
# For pods that have a token.
apiVersion: v1
kind: Service
metadata:
  name: users
  namespace: {{ quote .Release.Namespace }}
spec:
  selector: {{ $labels }}
  ports:
    - { name: http, port: 8123, targetPort: http }
{{- end }}
{{- end }}

{{- range $component := list "proxy" "agent" "signer" }}
{{- $own := get $.Values $component }}
{{- if and $own.enabled $.Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $component }}
  namespace: {{ $own.namespace | default $.Release.Namespace | quote }}
spec:
  podSelector:
    matchLabels: {{ include "mesh.labels" $component }}
  policyTypes: [Ingress]
  ingress:
    {{- if eq $component "proxy" }}
    - ports:
        - { port: quic, protocol: UDP }
        - { port: websocket }
        {{- if include "mesh.kubectlIngress" $ }}
        - { port: https }
        {{- end }}
        {{- range $own.service.extraPorts }}
        - { port: {{ .targetPort | default .port }}, protocol: {{ .protocol | default "TCP" }} }
        {{- end }}
    {{- end }}
    {{- if $own.tokensSecret }}
    - from:
        - namespaceSelector: {}
      ports:
        - { port: http }
    {{- end }}
    - from:
        - namespaceSelector:
            matchLabels: { kubernetes.io/metadata.name: {{ quote $.Values.networkPolicy.monitoringNamespace }} }
      ports:
        - { port: metrics }
{{- end }}
{{- end }}
