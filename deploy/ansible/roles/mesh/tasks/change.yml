- name: Issue an identity
  ansible.builtin.include_tasks: identity.yml
  vars:
    mesh_identity_role: "{{ mesh_role }}"
    mesh_identity_name: "{{ mesh_node }}"
    mesh_installed_certificates: "{{ mesh_plan.certificates }}"
  when: mesh_plan.needs_identity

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

# The role cannot know whether an earlier disk had a key with this name. The new key has connected by now.
- name: End the earlier keys of a new agent
  when: mesh_change.earlier_keys | length > 0
  block:
    - name: Deny the earlier keys
      mesh_ca:
        program: "{{ mesh_command }}"
        argv: [deny, "-", --dir, "{{ mesh_ca_dir }}", --proxy, "{{ mesh_address }}"]
        stdin: "{{ mesh_change.earlier_keys }}"
      changed_when: true

    - name: Record that they are denied
      ansible.builtin.file:
        path: /etc/mesh/{{ mesh_node }}.new-key
        state: absent
