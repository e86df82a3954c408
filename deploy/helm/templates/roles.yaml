{{- include "mesh.values" . }}
{{- /*
A binding, and its role up to the rules. Without `scope`, they apply to the whole cluster. Their name begins with the
account's namespace, so it is unique among releases.
*/}}
{{- define "mesh.role" }}
{{- $kind := empty .scope | ternary "ClusterRole" "Role" }}
{{- $name := print .namespace "-" .purpose }}
{{- $labels := dict "app.kubernetes.io/name" "mesh" "app.kubernetes.io/instance" .namespace }}
{{- $metadata := dict "name" $name "labels" (merge $labels (.root.Values.commonLabels | default dict)) }}
{{- with .scope }}{{ $_ := set $metadata "namespace" . }}{{ end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata: {{- toYaml $metadata | nindent 2 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: {{ $kind }}, name: {{ quote $name }} }
subjects:
  - { kind: ServiceAccount, name: mesh-{{ .component }}, namespace: {{ quote .namespace }} }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}
metadata: {{- toYaml $metadata | nindent 2 }}
{{- end }}

{{- range $component := list "agent" "signer" }}
{{- $own := get $.Values $component }}
{{- if and $own.enabled (not $own.enrol) }}
{{- $namespace := $own.namespace | default $.Release.Namespace }}
{{- include "mesh.role" (dict "root" $ "purpose" "secret" "component" $component "namespace" $namespace "scope" $namespace) }}
# The pod saves its renewed certificate and the deny list.
rules:
  - { apiGroups: [""], resources: [secrets], verbs: [get, patch], resourceNames: [{{ quote $own.secret }}] }
{{- end }}
{{- end }}

{{- $agent := .Values.agent }}
{{- if $agent.enabled }}
{{- /* An empty list of resourceNames would mean all users. */}}
{{- if and $agent.access.enabled $agent.who }}
{{- include "mesh.role" (dict "root" $ "purpose" "access" "component" "agent" "namespace" .Release.Namespace) }}
rules:
  - apiGroups: [""]
    resources: [users]
    verbs: [impersonate]
    {{- /* RBAC has no patterns. */}}
    {{- if not (join " " $agent.who | regexMatch "[*]|group:") }}
    resourceNames:
      {{- range $agent.who }}
      - {{ trimPrefix "user:" . | print "mesh:" | quote }}
      {{- end }}
    {{- end }}
  {{- with $agent.access.group }}
  - { apiGroups: [""], resources: [groups], verbs: [impersonate], resourceNames: ["mesh:{{ . }}"] }
  {{- end }}
{{- end }}

{{- range $agent.develop }}
{{- include "mesh.role" (dict "root" $ "purpose" "develop" "component" "agent" "namespace" $.Release.Namespace "scope" .) }}
rules:
  - { apiGroups: [""], resources: [services], verbs: [list, watch] }
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch] }
  - { apiGroups: [apps], resources: [deployments, statefulsets, daemonsets, replicasets], verbs: [get] }
  - { apiGroups: [batch], resources: [jobs, cronjobs], verbs: [get] }
  - { apiGroups: [""], resources: [replicationcontrollers], verbs: [get] }
  - { apiGroups: [""], resources: [pods], verbs: [get, list, watch] }
  - { apiGroups: [""], resources: [configmaps], verbs: [get] }
  {{- if $agent.secretsFor }}
  - { apiGroups: [""], resources: [secrets], verbs: [get] }
  {{- end }}
  {{- if $agent.podPorts }}
  - { apiGroups: [""], resources: [pods/portforward], verbs: [get, create] }
  {{- end }}
  {{- if $agent.tap.enabled }}
  - { apiGroups: [""], resources: [pods/ephemeralcontainers], verbs: [patch] }
  - { apiGroups: [""], resources: [pods/exec], verbs: [get, create] }
  {{- end }}
{{- end }}
{{- end }}
