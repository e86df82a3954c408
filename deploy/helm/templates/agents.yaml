{{- include "mesh.values" . }}
{{- /* The signer is an agent with another command. */}}
{{- range $component := list "agent" "signer" }}
{{- $own := get $.Values $component }}
{{- if $own.enabled }}
{{- $namespace := $own.namespace | default $.Release.Namespace | quote }}
{{- $labels := include "mesh.labels" $component }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: mesh-{{ $component }}
  namespace: {{ $namespace }}
  {{- include "mesh.objectLabels" (list $) }}
data:
  {{- if eq $component "signer" }}{{ include "mesh.denied" $ | nindent 2 }}{{ include "mesh.sso.data" $ }}{{ end }}
  {{- if and (eq $component "signer") $.Values.signer.lifetimes.enabled }}
  lifetimes.toml: |
    agent_days = {{ int $own.lifetimes.agentDays }}
    user_days = {{ int $own.lifetimes.userDays }}
    proxy_days = {{ int $own.lifetimes.proxyDays }}
  {{- end }}
  {{- include "mesh.configData" (list $ $component) | nindent 2 }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: mesh-{{ $component }}
  namespace: {{ $namespace }}
  {{- include "mesh.objectLabels" (list $) }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: mesh-{{ $component }}
  namespace: {{ $namespace }}
  {{- include "mesh.objectLabels" (list $ ($labels | fromYaml)) }}
spec:
  replicas: {{ $own.replicas | default 1 }}
  selector:
    matchLabels: {{ $labels }}
  # A new pod connects before an old one stops.
  strategy:
    rollingUpdate: { maxSurge: 1, maxUnavailable: 0 }
  template:
    {{- include "mesh.pod" (list $ $component) | nindent 4 }}
      serviceAccountName: mesh-{{ $component }}
      automountServiceAccountToken: {{ not $own.enrol }}
      containers:
        - name: {{ $component }}
          {{- include "mesh.container" (list $ $component) | nindent 10 }}
          args:
            {{- if eq $component "signer" }}
            - certs
            - serve
            - --dir=/etc/mesh/certs
            {{- if not $own.lifetimes.enabled }}
            - --days={{ int $own.days }}
            {{- end }}
            {{- with $own.grace }}
            - {{ print "--grace=" . | quote }}
            {{- end }}
            {{- end }}
            - --config
            - /etc/mesh/config/{{ $component }}.toml
          {{- /* The agent's refusals then name the chart's values. If agent.who is [], its tables are in agent.config. */}}
          {{- $marker := and (eq $component "agent") (or (not (hasKey $own "who")) (not (empty $own.who))) | ternary (list (dict "name" "MESH_INSTALLED_BY" "value" "helm")) list }}
          {{- with concat $marker ($own.extraEnv | default list) }}
          env: {{- toYaml . | nindent 12 }}
          {{- end }}
          ports:
            - { name: metrics, containerPort: 7481 }
          # The listener opens after an enrolment, which may wait for the signer.
          startupProbe:
            httpGet: { path: /healthz, port: metrics }
            periodSeconds: 2
            failureThreshold: 900
          readinessProbe:
            httpGet: { path: /readyz, port: metrics }
            periodSeconds: 5
          livenessProbe:
            httpGet: { path: /healthz, port: metrics }
            periodSeconds: 10
{{- end }}
{{- end }}
