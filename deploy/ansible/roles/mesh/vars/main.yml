mesh_name: "{{ inventory_hostname_short }}"
mesh_role: "{{ 'proxy' if 'mesh_proxies' in group_names else 'agent' }}"
mesh_is_removed: "{{ 'mesh_removed_proxies' in group_names or 'mesh_removed_agents' in group_names }}"
mesh_is_node: "{{ ('mesh_proxies' in group_names or 'mesh_agents' in group_names) and not mesh_is_removed }}"

mesh_unit: mesh@{{ mesh_name }}
mesh_state_dir: /var/lib/mesh/{{ mesh_name }}
mesh_join_file: "{{ mesh_state_dir }}/{{ mesh_name }}.join"
mesh_deny_file: "{{ mesh_state_dir }}/denied.txt"
mesh_main_file: /etc/mesh/{{ mesh_name }}.toml
mesh_settings_file: /etc/mesh/{{ mesh_name }}.yaml
mesh_socket: /run/mesh/{{ mesh_name }}/admin.sock

mesh_removed_proxy_hosts: "{{ groups.mesh_removed_proxies | default([]) }}"
mesh_removed_agent_hosts: "{{ groups.mesh_removed_agents | default([]) }}"
mesh_proxy_hosts: "{{ groups.mesh_proxies | default([]) | difference(mesh_removed_proxy_hosts) | sort }}"
mesh_agent_hosts: "{{ groups.mesh_agents | default([]) | difference(mesh_removed_agent_hosts) | sort }}"
mesh_proxy_addresses: >-
  {%- set addresses = [] -%}
  {%- for host in mesh_proxy_hosts -%}
  {%-   set _ = addresses.append(hostvars[host].mesh_host | default(host)) -%}
  {%- endfor -%}
  {{ addresses }}

mesh_revoked: >-
  {{ mesh_removed_proxy_hosts | map('regex_replace', '^([^.]*).*$', 'proxy:\1') | list
   + mesh_removed_agent_hosts | map('regex_replace', '^([^.]*).*$', 'agent:\1') | list
   + mesh_denied }}
# An agent that reaches only a revoked proxy learns of it in no other way. It need not learn the names of other agents and users.
mesh_own_revoked: "{{ mesh_revoked if mesh_role == 'proxy' else mesh_revoked | select('match', 'proxy:') | list }}"

# The keys that follow from the inventory. mesh_config overrides them.
mesh_proxy_keys:
  quic:
    peer_advertise: "{{ mesh_host | default(inventory_hostname) }}:7443"
  proxy:
    peers: "{{ mesh_proxy_addresses | difference([mesh_host | default(inventory_hostname)]) | sort | map('regex_replace', '$', ':7443') | list }}"
    expected_agents_file: "{{ mesh_name }}.agents"
mesh_agent_keys:
  agent:
    proxies: ["{{ mesh_address if mesh_address is search(':') else mesh_address ~ ':7443' }}"]
mesh_metrics_keys:
  metrics:
    listen: 0.0.0.0:7481
mesh_is_scraped: "{{ groups.mesh_monitors | default([]) | length > 0 and (mesh_role == 'proxy' or 'mesh_scraped_agents' in group_names) }}"
mesh_settings: >-
  {{ (mesh_proxy_keys if mesh_role == 'proxy' else mesh_agent_keys)
   | combine(mesh_metrics_keys if mesh_is_scraped else {}, mesh_config, mesh_host_config, recursive=true) }}
