# Ansible's message about a missing variable or file quotes the whole value, with its secrets.
- name: Render the settings and files
  ansible.builtin.set_fact:
    mesh_rendered_bytes: "{{ mesh_settings_text | length + mesh_files | to_json | length }}"
  no_log: true
  register: mesh_rendering
  ignore_errors: true

- name: Check that they could be rendered
  ansible.builtin.assert:
    quiet: true
    that: mesh_rendering is not failed
    fail_msg: >-
      mesh_config, mesh_host_config or mesh_files names a variable or a file that does not exist, or a value that cannot be
      decrypted. `ansible {{ inventory_hostname }} -m debug -a var=mesh_files` shows the cause, together with the values.

- name: Check the keys and files of this host
  ansible.builtin.assert:
    quiet: true
    that:
      - mesh_settings.keys() | select('in', ['join', 'include', 'admin', 'reload_on']) | list == []
      - mesh_settings.tls.deny is undefined
      - mesh_files.keys() | reject('match', '^[\\w][\\w.@-]*$') | list == []
      - mesh_files.keys() | select('search', '[.](toml|yaml|agents|files|new-key|next|current)$') | list == []
    fail_msg: >-
      The inventory must not set join, include, tls.deny, admin or reload_on, on which the role relies. The keys of
      mesh_files are names without a directory, and do not end in .toml, .yaml, .agents, .files, .new-key, .next or .current.

- name: Check that Prometheus can scrape the proxy
  ansible.builtin.assert:
    quiet: true
    that: mesh_settings.metrics.listen is defined
    fail_msg: >-
      The group mesh_monitors needs metrics.listen in the proxies' mesh_config or mesh_host_config. That listener has no
      authentication, so name a private address with port 7481, or 0.0.0.0:7481 if a firewall protects the port.
  when: mesh_role == 'proxy' and groups.mesh_monitors | default([]) | length > 0

# Only the new binary can judge the config.
- name: Lend the host the package for --check
  ansible.builtin.copy:
    src: "{{ mesh_package_source }}"
    dest: "{{ mesh_lent_package_file }}"
    mode: "0644"
  check_mode: false
  diff: false
  changed_when: false
  when: mesh_lends_package

- name: Check the config, and list the changes
  mesh_node:
    name: "{{ mesh_node }}"
    role: "{{ mesh_role }}"
    settings: "{{ mesh_settings_text }}"
    files: "{{ mesh_files }}"
    expected_agents: "{{ mesh_expected_agents }}"
    has_low_port: "{{ mesh_settings | mesh_has_low_port }}"
    package: "{{ mesh_lent_package_file if mesh_lends_package else mesh_package_file }}"
    wait_seconds: "{{ mesh_wait_seconds }}"
    authorities: "{{ mesh_authorities }}"
    removes_package: "{{ mesh_lends_package }}"
  check_mode: true
  register: mesh_plan

- name: Check that a rollback to 0.6.0 can keep the denials
  mesh_revoke:
    directory: "{{ mesh_node_dir }}"
    state_dir: "{{ mesh_node_state_dir }}"
  check_mode: true
  register: mesh_kept
  when: mesh_plan.drops_deny_list

- name: Note that the node runs
  ansible.builtin.set_fact:
    mesh_is_running: true
  when: mesh_plan.is_running

- name: Install a package that has the installed binary
  ansible.builtin.include_tasks: package.yml
  when: mesh_gets_package | bool and not mesh_plan.replaces_binary and not ansible_check_mode

- name: Select the nodes to change
  ansible.builtin.group_by:
    key: "{{ 'mesh_renewing' if mesh_plan.only_renews else 'mesh_running' if mesh_plan.is_running else 'mesh_stopped' }}"
    parents: mesh_changing
  changed_when: false
  when: mesh_plan is changed and not ansible_check_mode
