# Values for GKE, from the provider's documentation. They were not run there.
#
# Reserve a static external address in the cluster's region, and enter it below. Two Services then share it, one for
# each protocol.
proxy:
  service:
    loadBalancerIP: 203.0.113.10
  udpService:
    enabled: true
