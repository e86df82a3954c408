- name: Issue an identity
  ansible.builtin.include_tasks: identity.yml
  vars:
    mesh_identity_role: "{{ mesh_role }}"
    mesh_identity_name: "{{ mesh_node }}"
    mesh_installed_certificates: "{{ mesh_plan.certificates }}"
  when: mesh_plan.needs_identity

- name: Keep the denials for 0.6.0
  mesh_revoke:
    directory: "{{ mesh_node_dir }}"
    state_dir: "{{ mesh_node_state_dir }}"
    entries: "{{ mesh_listed_elsewhere if mesh_role == 'proxy' else [] }}"
  vars:
    # The copy of a stopped proxy may be old. Another host may contribute only entries that cannot cover a proxy.
    mesh_listed_elsewhere: >-
      {{ mesh_proxy_hosts | map('extract', hostvars) | map(attribute='mesh_kept.listed', default=[]) | flatten
       | select('match', '(user:|agent:|enrolled-by )[ -~]+$') | list }}
  when: mesh_plan.drops_deny_list

- name: Apply the change, or undo it
  mesh_node:
    name: "{{ mesh_node }}"
    role: "{{ mesh_role }}"
    settings: "{{ mesh_settings_text }}"
    files: "{{ mesh_files }}"
    expected_agents: "{{ mesh_expected_agents }}"
    has_low_port: "{{ mesh_settings | mesh_has_low_port }}"
    package: "{{ mesh_package_file }}"
    identity: "{{ mesh_bundle.stdout if mesh_plan.needs_identity else omit }}"
    other_proxies: "{{ mesh_proxy_hosts | length - 1 }}"
    has_running_peer: "{{ mesh_proxy_hosts | map('extract', hostvars) | selectattr('mesh_is_running', 'defined') | list | length > 0 }}"
    wait_seconds: "{{ mesh_wait_seconds }}"
  register: mesh_change

- name: Note that the node runs
  ansible.builtin.set_fact:
    mesh_is_running: true

- name: Install the package whose binary now runs
  ansible.builtin.include_tasks: package.yml
  when: mesh_plan.replaces_binary and mesh_change.outcome == 'succeeded'

# Those of a proxy end when all proxies run, because mesh_address may lead to any of them.
- name: End the earlier keys of a new agent
  ansible.builtin.include_tasks: earlier-keys.yml
  when: mesh_role == 'agent' and mesh_change.new_key_time | length > 0
