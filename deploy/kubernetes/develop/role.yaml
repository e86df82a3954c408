# What the agent needs for [kubernetes]. It writes only to its own Secret.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: web-agent
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: web-agent
rules:
  - { apiGroups: [""], resources: [services], verbs: [list, watch] }
  # For the pods and the named ports of headless Services.
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch] }
  - { apiGroups: [apps], resources: [deployments], verbs: [get] }
  - { apiGroups: [""], resources: [pods], verbs: [list, watch] }
  # Name those that the Deployment's variables refer to. An empty list of names would permit all.
  - { apiGroups: [""], resources: [configmaps], resourceNames: [web], verbs: [get] }
  - { apiGroups: [""], resources: [secrets], resourceNames: [web], verbs: [get] }
  - { apiGroups: [""], resources: [secrets], resourceNames: [web-agent-certs], verbs: [get, patch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: web-agent
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: web-agent }
subjects:
  - { kind: ServiceAccount, name: web-agent }
