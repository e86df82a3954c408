# Values for MetalLB, from its documentation. They were not run with it.
#
# Choose an address from one of your pools, and enter it below. Two Services can share it, one for each protocol,
# because they have the same value in the annotation. Older versions of MetalLB have the prefix metallb.universe.tf/.
proxy:
  service:
    loadBalancerIP: 203.0.113.10
    annotations:
      metallb.io/allow-shared-ip: mesh
  udpService:
    enabled: true
