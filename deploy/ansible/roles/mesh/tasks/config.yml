# The main file has the settings of `mesh config init`, and includes those of the inventory.
- name: Generate the main config
  ansible.builtin.command:
    argv: [mesh, config, init, "{{ mesh_role }}", --production, --name, "{{ mesh_name }}", --include, "{{ mesh_settings_file | basename }}"]
  register: mesh_main
  changed_when: false
  check_mode: false

- name: Find out whether the installed one includes the settings
  ansible.builtin.command:
    argv: [grep, --quiet, --no-messages, --fixed-strings, 'include = ["{{ mesh_settings_file | basename }}"]', "{{ mesh_main_file }}"]
  register: mesh_included
  changed_when: false
  failed_when: false
  check_mode: false

- name: Check that the role may write this config
  ansible.builtin.assert:
    quiet: true
    that:
      # grep exits with 2 if the file is absent.
      - mesh_included.rc != 1
      - mesh_settings.keys() | select('in', ['join', 'admin', 'reload_on']) | list == []
      - mesh_settings.tls.deny is undefined
    fail_msg: >-
      If {{ mesh_main_file }} is from `mesh setup` or your own, put its settings into the inventory, and move it away. The
      inventory must not set join, tls.deny, admin or reload_on, on which the role relies.

- name: Write the expected agents
  ansible.builtin.copy:
    content: "{{ mesh_agent_hosts | map('regex_replace', '[.].*', '') | join('\n') ~ '\n' }}"
    dest: /etc/mesh/{{ mesh_name }}.agents
    group: mesh
    mode: "0640"
  register: mesh_agents_copy
  when: mesh_role == 'proxy'

# A file that is not included yet has no effect, and the next task checks it.
- name: Check and write the settings
  ansible.builtin.template:
    src: settings.yaml.j2
    dest: "{{ mesh_settings_file }}"
    group: mesh
    mode: "0640"
    validate: "{{ mesh_check ~ ' --as ' ~ mesh_settings_file if mesh_included.rc == 0 else omit }}"
  vars:
    mesh_check: mesh config check --config {{ mesh_main_file }} --staged %s
  register: mesh_settings_copy

- name: Check and write the main config
  ansible.builtin.copy:
    content: "{{ mesh_main.stdout ~ '\n' }}"
    dest: "{{ mesh_main_file }}"
    group: mesh
    mode: "0640"
    validate: mesh config check --config {{ mesh_main_file }} --staged %s
  register: mesh_main_copy
