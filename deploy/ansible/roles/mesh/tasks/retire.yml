- name: End the earlier keys of a new proxy
  ansible.builtin.include_tasks: earlier-keys.yml
  when: mesh_change.new_key_time | default('') | length > 0 and mesh_change.outcome == 'succeeded'

- name: Revoke proxies in the whole cluster
  ansible.builtin.import_tasks: sign.yml
  vars:
    mesh_must_sign: true

- name: Forget the removed agents
  when: mesh_is_node and mesh_removed_agent_hosts | length > 0 and not ansible_check_mode
  block:
    - name: List the agents that are gone
      ansible.builtin.command:
        argv: [mesh, agents, --state, gone, --json, --admin, "unix:{{ mesh_socket }}"]
      register: mesh_gone
      changed_when: false

    - name: Forget those that were removed
      ansible.builtin.command:
        argv: "{{ ['mesh', 'agents', 'forget', '--admin', 'unix:' ~ mesh_socket] + mesh_retired }}"
      vars:
        mesh_retired: "{{ (mesh_gone.stdout | from_json).agents | map(attribute='name') | intersect(mesh_removed_agent_hosts | mesh_node_names(hostvars)) }}"
      changed_when: true
      when: mesh_retired | length > 0
