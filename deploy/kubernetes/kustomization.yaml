# kubectl apply --server-side --kustomize deploy/kubernetes
# docs/guides/kubernetes.md describes the prerequisites: the image, certificates and tokens.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: mesh
resources:
  - namespace.yaml
  - proxies.yaml
  - agents.yaml
  - network.yaml
  # With the Prometheus operator:
  # - monitoring.yaml
images:
  - name: mesh
    newName: registry.example.com/mesh
    newTag: "0.7.0"
