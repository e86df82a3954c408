apiVersion: v2
name: mesh
description: Proxies, an agent and a signer of the mesh, for reverse tunnels over QUIC
type: application
version: 0.2.0
appVersion: "0.2.0"
