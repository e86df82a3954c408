{{/*
The Services for agents and users outside the cluster, as YAML: by name, the values of each with its `ports`.
The ports omit their defaults, because a rollback to a chart that omits one would remove it from the wrong port.
*/}}
{{- define "mesh.services" -}}
{{- $service := .Values.proxy.service }}{{ $udp := .Values.proxy.udpService }}{{ $isSplit := not (empty $udp.enabled) }}
{{- $ports := list }}
{{- if has "UDP" $service.protocols }}
  {{- $nodePort := (ternary $udp $service $isSplit).nodePort }}
  {{- $ports = append $ports (dict "name" "quic" "targetPort" "quic" "protocol" "UDP" "nodePort" $nodePort) }}
{{- end }}
{{- if has "TCP" $service.protocols }}
  {{- $ports = append $ports (dict "name" "websocket" "targetPort" "websocket" "nodePort" $service.nodePort) }}
{{- end }}
{{- range $ports }}
  {{- $_ := set . "port" $service.port }}
  {{- if or (not .nodePort) (eq $service.type "ClusterIP") }}{{ $_ := unset . "nodePort" }}{{ end }}
{{- end }}
{{- if include "mesh.kubectlIngress" . }}
  {{- $ports = append $ports (dict "name" "https" "port" 8443 "targetPort" "https") }}
{{- end }}

{{- /* `agents` keeps TCP, because every client can work with that alone, and DNS names for sites point there. */}}
{{- $services := dict }}
{{- range concat $ports ($service.extraPorts | default list) }}
  {{- $protocol := .protocol | default "TCP" }}{{ $isApart := and $isSplit (eq $protocol "UDP") }}
  {{- $name := ternary "agents-udp" "agents" $isApart }}
  {{- if not (hasKey $services $name) }}
    {{- $own := merge (ternary $udp dict $isApart | deepCopy) (deepCopy $service) (dict "annotations" dict) }}
    {{- range $key, $value := ternary $udp.annotations dict $isApart }}
      {{- if not $value }}{{ $_ := unset $own.annotations $key }}{{ end }}
    {{- end }}
    {{- /* Shows mesh.services.check in the next upgrade that `port` has had only one protocol here. */}}
    {{- if or $isSplit (eq (len $service.protocols) 1) }}{{ $_ := set $own.annotations "mesh/protocol" $protocol }}{{ end }}
    {{- $_ := set $services $name $own }}
  {{- end }}
  {{- $own := get $services $name }}{{ $_ := set $own "ports" (append ($own.ports | default list) .) }}
{{- end }}

{{- /* Services that may share an address get the same policy, because MetalLB requires that. */}}
{{- if eq (print $service.externalTrafficPolicy) "Auto" }}
  {{- $hasTwoAddresses := and $service.loadBalancerIP $udp.loadBalancerIP (ne $service.loadBalancerIP $udp.loadBalancerIP) }}
  {{- $withIngress := include "mesh.services.withIngress" (list . $services) | fromYamlArray }}
  {{- range $name, $own := $services }}
    {{- $isLocal := or (has $name $withIngress) (and $withIngress (not $hasTwoAddresses)) }}
    {{- $_ := set $own "externalTrafficPolicy" (ternary "Local" "Cluster" (not (empty $isLocal))) }}
  {{- end }}
{{- end }}
{{- toYaml $services }}
{{- end }}

{{/* The names of the Services that publish an ingress, as YAML. Takes a list of the root context and the Services. */}}
{{- define "mesh.services.withIngress" }}
{{- $proxy := (first .).Values.proxy }}
{{- /* An ingress can share the TCP port of nodes. */}}
{{- $config := print $proxy.config $proxy.extraEnv | lower }}
{{- $isPortShared := and (contains "ingress" $config) (contains ":7443" $config) }}
{{- $portsOfNodes := ternary (list "quic") (list "quic" "websocket") $isPortShared }}
{{- $names := list }}
{{- range $name, $service := last . }}
  {{- range $service.ports }}
    {{- if not (has .name $portsOfNodes) }}{{ $names = append $names $name }}{{ end }}
  {{- end }}
{{- end }}
{{- toYaml $names }}
{{- end }}

{{/*
Refuses an upgrade that would lose a port. Takes a list of the root context, a Service's name, and its values.

A client-side patch identifies ports by their numbers alone (kubernetes/kubernetes#105610). It therefore merges a new
pair for UDP and TCP into one port, changes only the first port of a pair, and removes both in place of one.
*/}}
{{- define "mesh.services.check" }}
{{- $root := index . 0 }}{{ $name := index . 1 }}{{ $wanted := list }}
{{- range (index . 2).ports }}{{ $wanted = append $wanted (merge dict . (dict "targetPort" .port "protocol" "TCP")) }}{{ end }}
{{- $live := dict }}
{{- if and $root.Release.IsUpgrade (not (has (int $root.Values.proxy.service.uncheckedRevision) (list -1 $root.Release.Revision))) }}
  {{- $live = lookup "v1" "Service" $root.Release.Namespace $name }}
{{- end }}
{{- $isHelm3 := hasPrefix "v3." $root.Capabilities.HelmVersion.Version }}
{{- if and $live (or $isHelm3 (not (include "mesh.services.isApplied" $live))) }}
  {{- $needsPatch := false }}{{ $needsReplacement := false }}
  {{- range $port := $wanted }}
    {{- $after := list }}{{ $before := list }}
    {{- range $wanted }}{{ if eq (int .port) (int $port.port) }}{{ $after = append $after . }}{{ end }}{{ end }}
    {{- range $live.spec.ports }}{{ if eq (int .port) (int $port.port) }}{{ $before = append $before . }}{{ end }}{{ end }}
    {{- /* Helm takes its removals from the previous manifest, so no patch of the Service prevents them. */}}
    {{- $isMarked := hasKey ($live.metadata.annotations | default dict) "mesh/protocol" }}
    {{- $wasPair := or (gt (len $before) 1) (and $before (has (first $before).name (list "quic" "websocket")) (not $isMarked)) }}
    {{- if eq (len $after) 1 }}
      {{- if $wasPair }}{{ $needsReplacement = true }}{{ end }}
    {{- else if and $before (not $wasPair) (eq (first $before).protocol "UDP") }}
      {{- /* Helm would compare that port with the new one for TCP, and remove its protocol. */}}
      {{- $needsReplacement = true }}
    {{- else if and $port.nodePort (eq $live.spec.type "ClusterIP") }}
      {{- $needsReplacement = true }}
    {{- else if ne (len $before) (len $after) }}
      {{- $needsPatch = true }}
    {{- else }}
      {{- range $index, $entry := $after }}
        {{- if ne (merge dict $entry (index $before $index) | toJson) (index $before $index | toJson) }}{{ $needsPatch = true }}{{ end }}
      {{- end }}
    {{- end }}
  {{- end }}
  {{- $reason := printf "this upgrade would leave the Service %s with a missing or wrong port, because Helm cannot tell UDP from TCP at the same number. Nothing has changed." $name }}
  {{- if $needsReplacement }}
    {{- $options := ternary "--force" "--server-side=true --force-conflicts" $isHelm3 }}
    {{- /* The values of a subchart are below its name. */}}
    {{- $parents := $root.Template.BasePath | trimSuffix "/templates" | splitList "/charts/" | rest }}
    {{- $key := append $parents "proxy.service.uncheckedRevision" | join "." }}
    {{- $warning := "If your command sets no values, also add --reset-then-reuse-values, or --set will reset all others." }}
    {{- fail (printf "%s Repeat the upgrade with these options, which keep the Service and its address:\n\n  %s --set %s=%d\n\n%s" $reason $options $key $root.Release.Revision $warning) }}
  {{- else if $needsPatch }}
    {{- $patch := include "mesh.services.patch" (list $live $wanted) }}
    {{- fail (printf "%s Run this command, which keeps the Service and its address, and then repeat the upgrade:\n\n  kubectl --namespace %s patch service %s --field-manager helm --type merge --patch '%s'\n" $reason $root.Release.Namespace $name $patch) }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Not empty if only server-side apply has written the ports of this Service. Helm 4 then continues with it. */}}
{{- define "mesh.services.isApplied" }}
{{- $operations := list }}
{{- range .metadata.managedFields }}
  {{- if dig "fieldsV1" "f:spec" "f:ports" "" . }}{{ $operations = append $operations .operation }}{{ end }}
{{- end }}
{{- if eq (uniq $operations | join " ") "Apply" }}true{{ end }}
{{- end }}

{{/* A merge patch that keeps the node ports, and unrelated ports. Takes a list of a Service and the wanted ports. */}}
{{- define "mesh.services.patch" }}
{{- $live := first . }}{{ $ports := list }}{{ $replaced := list }}
{{- range $port := last . }}
  {{- $port = deepCopy $port }}
  {{- /* Clients expect UDP and TCP at the same node port, so a new port takes that of its counterpart. */}}
  {{- $pair := list "quic" "websocket" }}{{ $own := 0 }}{{ $counterpart := 0 }}
  {{- range $live.spec.ports }}
    {{- if eq .name $port.name }}
      {{- $own = .nodePort }}{{ $replaced = append $replaced .name }}
    {{- else if or (eq (int .port) (int $port.port)) (and (has .name $pair) (has $port.name $pair)) }}
      {{- $counterpart = .nodePort }}{{ $replaced = append $replaced .name }}
    {{- end }}
  {{- end }}
  {{- with and (ne $live.spec.type "ClusterIP") (coalesce $port.nodePort $own $counterpart) }}{{ $_ := set $port "nodePort" . }}{{ end }}
  {{- $ports = append $ports $port }}
{{- end }}
{{- range $live.spec.ports }}{{ if not (has .name $replaced) }}{{ $ports = append $ports . }}{{ end }}{{ end }}
{{- dict "spec" (dict "ports" $ports) | toJson }}
{{- end }}
