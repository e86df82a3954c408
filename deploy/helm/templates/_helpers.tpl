{{- define "mesh.image" -}}
{{- $image := .Values.image -}}
{{- if $image.digest -}}
{{ $image.repository }}@{{ $image.digest }}
{{- else -}}
{{ $image.repository }}:{{ $image.tag | default .Chart.AppVersion }}
{{- end -}}
{{- end }}

{{/* Takes the name of a component. */}}
{{- define "mesh.labels" -}}
{ app.kubernetes.io/name: mesh, app.kubernetes.io/component: {{ . }} }
{{- end }}

{{/* The field `labels` of an object. Takes a list of the root context and, optionally, the object's own labels. */}}
{{- define "mesh.objectLabels" }}
{{- with merge dict (rest . | first | default dict) ((first .).Values.commonLabels | default dict) }}
  labels: {{- toYaml . | nindent 4 }}
{{- end }}
{{- end }}

{{/* Not empty if the proxies accept kubectl. */}}
{{- define "mesh.kubectlIngress" -}}
{{ if or .Values.proxy.kubectlIngress (and .Values.agent.enabled .Values.agent.access.enabled) }}true{{ end }}
{{- end }}

{{/* The following templates take a list of the root context and the name of a component. */}}

{{- define "mesh.configData" -}}
{{- $root := first . }}{{ $component := last . }}{{ $extra := (get $root.Values $component).config | default "" -}}
{{- /* A proxy does not start with false for these keys, and an upgrade can reuse values that have it. */}}
{{- if eq $component "proxy" }}
{{- $extra = regexReplaceAll `\b((read_needs_grant|end_revoked)["']?[ \t]*=[ \t]*)false\b` $extra "${1}true" }}
{{- end -}}
{{ $component }}.toml: |
  {{- include (printf "mesh.%s.toml" $component) $root | nindent 2 }}
extra.toml: {{ toYaml $extra }}
{{- end }}

{{/* A pod template, up to its containers. */}}
{{- define "mesh.pod" -}}
{{- $root := first . }}{{ $component := last . }}{{ $own := get $root.Values $component -}}
{{- $checksum := dict "checksum/config" (include "mesh.configData" . | sha256sum) -}}
metadata:
  labels:
    {{- mergeOverwrite dict ($root.Values.commonLabels | default dict) ($own.podLabels | default dict) (include "mesh.labels" $component | fromYaml) | toYaml | nindent 4 }}
  annotations:
    {{- merge $checksum ($own.podAnnotations | default dict) | toYaml | nindent 4 }}
spec:
  enableServiceLinks: false
  # Above the longest drain_deadline. The pod ends as soon as it has drained.
  terminationGracePeriodSeconds: {{ $own.terminationGracePeriodSeconds | default 45 | int }}
  securityContext: {{- toYaml $root.Values.podSecurityContext | nindent 4 }}
  {{- with $root.Values.imagePullSecrets }}
  imagePullSecrets: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- range $key := list "nodeSelector" "tolerations" "affinity" "topologySpreadConstraints" "priorityClassName" }}
  {{- with get $own $key }}
  {{- dict $key . | toYaml | nindent 2 }}
  {{- end }}
  {{- end }}
  volumes:
    - name: config
      configMap: { name: {{ eq $component "proxy" | ternary "proxy" (print "mesh-" $component) }} }
    # The whole Secret: a `subPath` could select the pod's own files, but would never be updated.
    - name: certs
      {{- if and (eq $component "signer") $root.Values.signer.lifetimes.enabled }}
      projected:
        defaultMode: 288
        sources:
          - secret: { name: {{ quote $own.secret }} }
          - configMap: { name: mesh-signer, items: [{ key: lifetimes.toml, path: lifetimes.toml }] }
      {{- else }}
      secret: { secretName: {{ quote $own.secret }}, defaultMode: 288 } # 0440
      {{- end }}
    {{- with $own.eabSecret }}
    - name: eab
      secret: { secretName: {{ quote . }}, defaultMode: 288 }
    {{- end }}
    {{- with $own.tokensSecret }}
    - name: tokens
      secret: { secretName: {{ quote . }}, defaultMode: 288 }
    {{- end }}
    {{- with and (eq $component "signer") (include "mesh.sso.sources" $root) }}
    - name: sso
      projected:
        defaultMode: 288
        sources: {{- trim . | nindent 10 }}
    {{- end }}
    {{- with $own.extraVolumes }}{{ toYaml . | nindent 4 }}{{ end }}
{{- end }}

{{- define "mesh.container" -}}
{{- $root := first . }}{{ $component := last . }}{{ $own := get $root.Values $component -}}
image: {{ include "mesh.image" $root | quote }}
{{- with $root.Values.image.pullPolicy }}
imagePullPolicy: {{ . }}
{{- end }}
{{- if eq $component "proxy" }}
# The proxy has a thread for each core of the node, or of `limits.cpu` if it is set; quic.shards overrides that.
{{- end }}
resources: {{- toYaml $own.resources | nindent 2 }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
volumeMounts:
  - { name: config, mountPath: /etc/mesh/config, readOnly: true }
  - { name: certs, mountPath: /etc/mesh/certs, readOnly: true }
  {{- if $own.eabSecret }}
  - { name: eab, mountPath: /etc/mesh/eab, readOnly: true }
  {{- end }}
  {{- if $own.tokensSecret }}
  - { name: tokens, mountPath: /etc/mesh/tokens, readOnly: true }
  {{- end }}
  {{- if and (eq $component "signer") (include "mesh.sso.sources" $root) }}
  - { name: sso, mountPath: /etc/mesh/sso, readOnly: true }
  {{- end }}
  {{- if eq $component "proxy" }}
  - { name: state, mountPath: /var/lib/mesh }
  {{- end }}
  {{- with $own.extraVolumeMounts }}{{ toYaml . | nindent 2 }}{{ end }}
{{- end }}
