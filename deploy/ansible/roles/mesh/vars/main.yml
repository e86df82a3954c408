mesh_node: "{{ [inventory_hostname] | mesh_node_names(hostvars) | first }}"
mesh_role: "{{ 'proxy' if 'mesh_proxies' in group_names else 'agent' }}"
mesh_is_removed: "{{ 'mesh_removed_proxies' in group_names or 'mesh_removed_agents' in group_names }}"
mesh_is_node: "{{ ('mesh_proxies' in group_names or 'mesh_agents' in group_names) and not mesh_is_removed }}"
mesh_socket: /run/mesh/{{ mesh_node }}/admin.sock
mesh_node_dir: /var/lib/mesh/{{ mesh_node }}
mesh_node_state_dir: "{{ ['/etc/mesh', mesh_settings[mesh_role].state_dir | default(mesh_node_dir)] | path_join }}"
mesh_signer_dir: /var/lib/mesh-signer

mesh_ca_path: "{{ [playbook_dir, mesh_ca_dir] | path_join }}"
mesh_lifetimes_file: "{{ mesh_ca_path }}/lifetimes.toml"
# The digests of the certificates in ca.pem, in their order. A controller without the CA has none.
mesh_authorities: "{{ mesh_shown_ca.stdout | default('[]') | from_json | map(attribute='sha256') | unique | list }}"

mesh_gets_package: "{{ mesh_package | length > 0 and (mesh_is_node or 'mesh_monitors' in group_names or 'mesh_signers' in group_names) }}"
mesh_package_beside_inventory: "{{ [inventory_dir | default('', true), mesh_package] | path_join }}"
mesh_package_source: "{{ mesh_package_beside_inventory if mesh_package_beside_inventory is file else mesh_package }}"
mesh_package_file: "{{ '/var/cache/mesh-package' ~ mesh_package | splitext | last if mesh_package | length > 0 else '' }}"
mesh_lends_package: "{{ ansible_check_mode and mesh_package_copy is changed }}"
mesh_lent_package_file: /var/cache/mesh-package-check{{ mesh_package | splitext | last }}

mesh_signer_hosts: "{{ groups.mesh_signers | default([]) }}"
mesh_removed_proxy_hosts: "{{ groups.mesh_removed_proxies | default([]) }}"
mesh_removed_agent_hosts: "{{ groups.mesh_removed_agents | default([]) }}"
mesh_proxy_hosts: "{{ groups.mesh_proxies | default([]) | difference(mesh_removed_proxy_hosts) | sort }}"
mesh_agent_hosts: "{{ groups.mesh_agents | default([]) | difference(mesh_removed_agent_hosts) | sort }}"
mesh_proxy_addresses: "{{ mesh_proxy_hosts | mesh_addresses(hostvars) }}"
mesh_expected_agents: "{{ mesh_agent_hosts | mesh_node_names(hostvars) if mesh_role == 'proxy' else [] }}"

mesh_revoked_proxies: >-
  {{ mesh_removed_proxy_hosts | mesh_node_names(hostvars) | map('regex_replace', '^', 'proxy:') | list
   + mesh_denied | map('trim') | select('match', 'proxy:') | list }}
# An agent that reaches only a revoked proxy learns of it in no other way. It need not learn the names of other agents and users.
mesh_own_revoked: >-
  {{ mesh_revoked_proxies + mesh_denied + mesh_removed_agent_hosts | mesh_node_names(hostvars) | map('regex_replace', '^', 'agent:') | list
     if mesh_role == 'proxy' else mesh_revoked_proxies }}

# The keys that follow from the inventory. mesh_config overrides them.
mesh_proxy_keys:
  quic:
    peer_advertise: "{{ mesh_host | default(inventory_hostname) }}:7443"
  proxy:
    peers: "{{ mesh_proxy_addresses | difference([mesh_host | default(inventory_hostname)]) | sort | map('regex_replace', '$', ':7443') | list }}"
    expected_agents_file: "{{ mesh_node }}.agents"
    # During an upgrade, the former process reloads the new files. Without these two, 0.6.0 would give more access.
    read_needs_grant: true
    end_revoked: true
mesh_agent_keys:
  agent:
    proxies: ["{{ mesh_address if mesh_address is search(':') else mesh_address ~ ':7443' }}"]
mesh_settings: "{{ (mesh_proxy_keys if mesh_role == 'proxy' else mesh_agent_keys) | combine(mesh_config, mesh_host_config, recursive=true) }}"
mesh_settings_text: "{{ mesh_settings | to_nice_yaml(indent=2) }}"
