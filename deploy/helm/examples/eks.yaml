# Values for EKS, from the provider's documentation. They were not run there.
#
# They need version 2.13 or later of the AWS Load Balancer Controller, which can serve both protocols with one listener,
# and pods with addresses of the VPC. With an older controller, also set proxy.udpService.enabled. You then get two load
# balancers with different addresses, and must put both into join files.
#
# Keep the default health check. It connects to the pods' TCP port 7443, which the chart's NetworkPolicy admits, unlike
# the port of /readyz. A UDP port in `extraPorts` has no such listener, so it needs the annotation
# service.beta.kubernetes.io/aws-load-balancer-healthcheck-port with the value "7443".
proxy:
  service:
    loadBalancerClass: service.k8s.aws/nlb
    annotations:
      service.beta.kubernetes.io/aws-load-balancer-scheme: internet-facing
      service.beta.kubernetes.io/aws-load-balancer-nlb-target-type: ip
      service.beta.kubernetes.io/aws-load-balancer-enable-tcp-udp-listener: "true"
