# The HOST[:PORT] at which agents and users reach the proxies. It has no default.
mesh_address: ""

# On the controller: the directory with ca.pem and ca.key, and the program that issues identities with them.
mesh_ca_dir: "{{ inventory_dir }}/certs"
mesh_command: mesh

# On the controller: the .deb or .rpm to install. If it is empty, the hosts must have the package already.
mesh_package: ""

# The keys of a node's config. The second is merged into the first, so that a host can add to its group's keys.
mesh_config: {}
mesh_host_config: {}

# Files for /etc/mesh, such as tokens and the certificates of sites: each name with its text.
mesh_files: {}

# Further entries for the deny list, such as user:bob.
mesh_denied: []

# The TCP ports of a balancer, each with the port of the ingress at the proxies, as in {80: 8080}.
mesh_balanced_ports: {}

# How long a node may take to connect after a change, before the change is undone.
mesh_wait_seconds: 120

# A host can also have these two:
#
# mesh_name: the name of its node. The default is the first label of its name in the inventory.
# mesh_host: the name or IPv4 address at which other hosts reach it. The default is its name in the inventory.
