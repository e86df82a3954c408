# An application whose requests developers can intercept (docs/guides/workloads.md). It needs the proxies of the parent
# directory, the namespace `shop`, and the Secret that agent.yaml names.
#   kubectl apply --kustomize deploy/kubernetes/develop
#   mesh session exec shop/web --intercept 8080 -- npm start
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: shop
resources:
  - agent.yaml
  - role.yaml
  - web.yaml
images:
  - name: mesh
    newName: registry.example.com/mesh
    newTag: "0.7.0"
