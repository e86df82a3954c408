apiVersion: v2
name: mesh
description: Proxies, an agent and a signer of the mesh, for reverse tunnels over QUIC
type: application
version: 0.5.0
appVersion: "0.5.0"
