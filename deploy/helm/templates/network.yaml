{{- include "mesh.values" . }}
{{- if .Values.proxy.enabled }}
{{- $labels := include "mesh.labels" "proxy" }}
# Discovery of proxies, for their peers and for agents in this cluster.
apiVersion: v1
kind: Service
metadata:
  name: proxies
  namespace: {{ quote .Release.Namespace }}
  {{- include "mesh.objectLabels" (list $ ($labels | fromYaml)) }}
spec:
  clusterIP: None
  # A proxy must find its peers before it can become ready.
  publishNotReadyAddresses: true
  selector: {{ $labels }}
  ports:
    - { name: quic, port: 7443, targetPort: quic, protocol: UDP }
    - { name: websocket, port: 7443, targetPort: websocket }
    - { name: metrics, port: 7481, targetPort: metrics }
{{- range $name, $service := include "mesh.services" . | fromYaml }}
---
# For agents and users outside this cluster. UDP and TCP in one LoadBalancer need a provider that
# supports it; otherwise use two Services that share one address.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ quote $.Release.Namespace }}
  {{- include "mesh.objectLabels" (list $) }}
  {{- $annotations := $service.annotations | default dict }}{{ $argo := "argocd.argoproj.io/sync-options" }}
  {{- if not (get $annotations $argo | contains "ServerSideApply=") }}
    {{- $_ := set $annotations $argo (list (get $annotations $argo) "ServerSideApply=true" | compact | join ",") }}
  {{- end }}
  # Without ServerSideApply, Argo CD merges the ports by their numbers alone, as `kubectl apply` does without --server-side.
  annotations: {{- toYaml $annotations | nindent 4 }}
spec:
  type: {{ $service.type }}
  {{- if and $service.externalTrafficPolicy (or (ne $service.type "ClusterIP") $service.externalIPs) }}
  # With Local, proxies see the agents' own addresses, and packets take no second hop. Behind MetalLB in layer 2 mode,
  # agents then reach only one node's proxies: see "Traffic policy" in docs/reference/kubernetes.md.
  externalTrafficPolicy: {{ $service.externalTrafficPolicy }}
  {{- end }}
  {{- range $key := list "externalIPs" "loadBalancerIP" "loadBalancerClass" "loadBalancerSourceRanges" }}
  {{- with get $service $key }}
  {{- dict $key . | toYaml | nindent 2 }}
  {{- end }}
  {{- end }}
  selector: {{ $labels }}
  {{- if include "mesh.kubectlIngress" $ }}
  # `mesh kube login` expects the port `https` at the same address as the proxies.
  {{- end }}
  ports: {{- toYaml $service.ports | nindent 4 }}
{{- end }}
{{- if .Values.proxy.tokensSecret }}
---
# For pods that have a token: http://users.{{ .Release.Namespace }}:8123/client/…
apiVersion: v1
kind: Service
metadata:
  name: users
  namespace: {{ quote .Release.Namespace }}
  {{- include "mesh.objectLabels" (list $) }}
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
  {{- include "mesh.objectLabels" (list $) }}
spec:
  podSelector:
    matchLabels: {{ include "mesh.labels" $component }}
  policyTypes: [Ingress]
  ingress:
    {{- if eq $component "proxy" }}
    # Agents, other proxies and users that authenticate with certificates.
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
    # Users: pods of this cluster, which authenticate with a token.
    - from:
        - namespaceSelector: {}
      ports:
        - { port: http }
    {{- end }}
    {{- with $.Values.networkPolicy.monitoringNamespace }}
    - from:
        - namespaceSelector:
            matchLabels: { kubernetes.io/metadata.name: {{ quote . }} }
      ports:
        - { port: metrics }
    {{- end }}
{{- end }}
{{- end }}
