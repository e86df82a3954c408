{{- include "mesh.values" . }}
{{- /* The policy of `mesh kube install --tap`. tests/kubernetes/test_chart.py compares the two. */}}
{{- if and .Values.agent.enabled .Values.agent.tap.enabled }}
{{- $labels := dict "app.kubernetes.io/name" "mesh" "app.kubernetes.io/instance" .Release.Namespace }}
{{- $volumes := .Values.agent.tap.volumes }}
# The agent adds only the mesh's containers to pods, and starts only the mesh's commands in them.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: "{{ .Release.Namespace }}-tap"
  {{- include "mesh.objectLabels" (list $ $labels) }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: ["*"]
        operations: ["*"]
        resources: [pods/ephemeralcontainers, pods/exec]
  matchConditions:
    - name: agent
      expression: request.userInfo.username == "system:serviceaccount:{{ .Release.Namespace }}:mesh-agent"
  variables:
    - name: isExec
      expression: request.subResource == "exec"
    # Earlier entries can be neither changed nor removed. They may be from kubectl debug, or have another image.
    - name: added
      expression: >-
        variables.isExec ? [] : dyn(object).spec.?ephemeralContainers.orValue([]).filter(c,
          !(c in dyn(oldObject).spec.?ephemeralContainers.orValue([])))
    - name: taps
      expression: variables.added.filter(c, c.name.matches("^mesh-tap-[1-9][0-9]?$"))
    - name: files
      expression: variables.added.filter(c, c.name.matches("^mesh-files-[1-9][0-9]?$") || c.name.matches("^mesh-write-[1-9][0-9]?$"))
    - name: names
      expression: >-
        variables.isExec ? [dyn(object).?container.orValue("")] : variables.added.map(c, c.name)
  # Fields are compared with lists of the permitted ones, so that those of a later Kubernetes are refused too.
  validations:
    - message: the agent may start only the mesh's commands, in the mesh's containers
      expression: >-
        !variables.isExec || [dyn(object)].all(e, !e.?tty.orValue(false) && (
          variables.names[0].matches("^mesh-tap-[1-9][0-9]?$") && e.?command.orValue([]) == ["/usr/bin/mesh","tap","connect"] ||
          (variables.names[0].matches("^mesh-files-[1-9][0-9]?$") || variables.names[0].matches("^mesh-write-[1-9][0-9]?$")) &&
            e.?command.orValue([]) == ["/usr/bin/mesh","tap","files"]))
    - message: the agent may not add containers to a pod with hostNetwork or hostPID, or to one of the mesh
      expression: >-
        size(variables.added) == 0 || [dyn(oldObject)].all(pod,
          !pod.spec.?hostNetwork.orValue(false) && !pod.spec.?hostPID.orValue(false) &&
          pod.metadata.?labels[?"app.kubernetes.io/name"].orValue("") != "mesh")
    - message: the agent may add only containers with the mesh's names
      expression: size(variables.added) == size(variables.taps) + size(variables.files)
    - message: the agent may add only the image of its Helm release
      expression: >-
        variables.added.all(c, c.image == {{ include "mesh.image" . | toJson }})
    - message: the agent may add only containers with the mesh's command and working directory
      expression: >-
        variables.taps.all(c, c.?command.orValue([]) == ["/usr/bin/mesh","tap","run"] && c.?workingDir.orValue("") == "/dev") &&
        variables.files.all(c, c.?command.orValue([]) == ["/usr/bin/mesh","tap","wait"] && c.?workingDir.orValue("") == "/volumes")
    - message: the agent may set no further field of a container, such as arguments, variables or a target
      expression: >-
        variables.added.all(c,
          c.terminationMessagePath == "/dev/termination-log" && c.terminationMessagePolicy == "File" &&
          c.all(field, field in ["name", "image", "imagePullPolicy", "command", "workingDir", "securityContext",
            "volumeMounts", "resources", "terminationMessagePath", "terminationMessagePolicy"]))
    - message: the agent may add only containers with the mesh's securityContext
      expression: >-
        variables.added.all(c, has(c.securityContext) && [c.securityContext].all(s,
          s.all(field, field in ["runAsUser", "runAsGroup", "runAsNonRoot", "allowPrivilegeEscalation",
            "readOnlyRootFilesystem", "capabilities", "seccompProfile"]) &&
          !s.?allowPrivilegeEscalation.orValue(true) && s.?readOnlyRootFilesystem.orValue(false) &&
          s.?seccompProfile.?type.orValue("") == "RuntimeDefault" && s.?capabilities.?drop.orValue([]) == ["ALL"])) &&
        variables.taps.map(c, c.securityContext).all(s,
          s.?runAsUser.orValue(-1) == 0 && s.?runAsGroup.orValue(-1) == 0 && !s.?runAsNonRoot.orValue(true) &&
          s.capabilities.?add.orValue([]) == ["NET_ADMIN"]) &&
        variables.files.map(c, c.securityContext).all(s, s.capabilities.?add.orValue([]).all(capability,
          s.?runAsUser.orValue(-1) == 0 && capability in ["CHOWN", "DAC_OVERRIDE", "FOWNER"]))
    - message: the agent may mount only data volumes, each at its own path in the container for files
      expression: >-
        variables.taps.all(c, !has(c.volumeMounts)) &&
        variables.files.all(c, c.?volumeMounts.orValue([]).all(mount,
          mount.all(field, field in ["name", "mountPath", "readOnly"]) &&
          mount.mountPath == "/volumes" + "/" + mount.name &&
          dyn(oldObject).spec.?volumes.orValue([]).exists(volume,
            volume.name == mount.name && volume.exists(field, field in ["persistentVolumeClaim","ephemeral","nfs"]))))
    - message: the agent may mount volumes writable only in the container for writing
      expression: >-
        variables.files.all(c,
          c.name.matches("^mesh-write-[1-9][0-9]?$") || c.?volumeMounts.orValue([]).all(mount, mount.?readOnly.orValue(false)))
    - message: the agent may read volumes only with `agent.tap.volumes=read` or `write`
      expression: >-
        {{ ne $volumes "none" }} || !variables.names.exists(name, name.matches("^mesh-files-[1-9][0-9]?$"))
    - message: the agent may write to volumes only with `agent.tap.volumes=write`
      expression: >-
        {{ eq $volumes "write" }} || !variables.names.exists(name, name.matches("^mesh-write-[1-9][0-9]?$"))
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: "{{ .Release.Namespace }}-tap"
  {{- include "mesh.objectLabels" (list $ $labels) }}
spec:
  policyName: "{{ .Release.Namespace }}-tap"
  validationActions: [Deny]
{{- end }}
