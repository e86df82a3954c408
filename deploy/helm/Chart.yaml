apiVersion: v2
name: mesh
description: Proxies, an agent and a signer of the mesh, for reverse tunnels over QUIC
type: application
version: 0.7.0
appVersion: "0.7.0"
# The Service `agents` is a load balancer for both UDP and TCP, which earlier versions reject by default. "-0" also
# accepts the versions of vendors, such as 1.30.2-eks-1. templates/checks.yaml requires a later version for the tap.
kubeVersion: ">=1.24.0-0"
