# Values for AKS, from the provider's documentation. They were not run there.
#
# Create a static public address in the cluster's node resource group, and enter it below. Two Services then share it,
# one for each protocol. For an address in another group, add the annotation
# service.beta.kubernetes.io/azure-load-balancer-resource-group.
proxy:
  service:
    annotations:
      service.beta.kubernetes.io/azure-load-balancer-ipv4: 203.0.113.10
  udpService:
    enabled: true
