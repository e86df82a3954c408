# The node itself reports whether it needs a restart, so a run completes what an interrupted one has begun.
- name: Start the node
  ansible.builtin.systemd:
    name: "{{ mesh_unit }}"
    state: started
    enabled: true
  register: mesh_service

- name: Assume that no restart is needed
  ansible.builtin.set_fact:
    mesh_needs_restart: false

- name: Update a node that was already running
  when: mesh_service.status.ActiveState | default('') in ['active', 'reloading']
  block:
    - name: Compare its program with the installed one
      ansible.builtin.command:
        argv: [test, "/proc/{{ mesh_service.status.MainPID }}/exe", -ef, /usr/lib/mesh/node]
      register: mesh_same_program
      changed_when: false
      failed_when: mesh_same_program.rc > 1
      check_mode: false

    - name: Read its status
      ansible.builtin.uri:
        url: http://localhost/api/v1/status
        unix_socket: "{{ mesh_socket }}"
        use_proxy: false
      register: mesh_before
      # A node that hangs, or that began with another config, needs a restart.
      failed_when: false
      check_mode: false

    - name: Reload it
      ansible.builtin.systemd:
        name: "{{ mesh_unit }}"
        state: reloaded
      register: mesh_reload
      when: mesh_settings_copy is changed or mesh_main_copy is changed or mesh_agents_copy is changed or mesh_is_due | bool

    # An older program may reject keys of the new one, and is restarted anyway.
    - name: Wait for the result
      ansible.builtin.uri:
        url: http://localhost/api/v1/status
        unix_socket: "{{ mesh_socket }}"
        use_proxy: false
      register: mesh_after
      until: mesh_reload is not changed or mesh_after.json.config_loads | default(0) > mesh_before.json.config_loads
      retries: "{{ mesh_wait_seconds }}"
      delay: 1
      when: mesh_before.json is defined and mesh_same_program.rc == 0 and not ansible_check_mode

    - name: Check that it has accepted the config
      ansible.builtin.assert:
        quiet: true
        that: mesh_rejections == []
        fail_msg: "{{ mesh_rejections | map(attribute='what') | join('; ') }}"
      vars:
        mesh_rejections: "{{ mesh_after.json.problems | default([]) | selectattr('kind', 'in', ['config', 'deny_list']) | list }}"

    - name: Decide whether it needs a restart
      ansible.builtin.set_fact:
        mesh_needs_restart: >-
          {{ mesh_same_program.rc != 0 or mesh_before.json is undefined
          or 'restart_pending' in (mesh_after.json | default(mesh_before.json)).problems | map(attribute='kind') }}
