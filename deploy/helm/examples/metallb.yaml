# Values for MetalLB, from its documentation. They were not run with it.
#
# Choose an address from one of your pools, and enter it below. Two Services can share it, one for each protocol,
# because they have the same value in the annotation. Older versions of MetalLB have the prefix metallb.universe.tf/.
#
# In layer 2 mode, one node receives all traffic of an address. With the policy Local, agents would reach only the proxy
# on that node. Auto selects Cluster, except at an address that publishes an ingress. If you have extraPorts or kubectl
# access, therefore give udpService a loadBalancerIP of its own, and name that address first in join files.
# In BGP mode, remove externalTrafficPolicy.
proxy:
  service:
    loadBalancerIP: 203.0.113.10
    externalTrafficPolicy: Auto
    annotations:
      metallb.io/allow-shared-ip: mesh
  udpService:
    enabled: true
