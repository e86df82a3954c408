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

# An entry about a proxy spreads only with the signature of the CA. Until then, the lines apply at the hosts of this run.
- name: Revoke proxies in the whole cluster
  when:
    - inventory_hostname in (mesh_proxy_hosts | select('in', ansible_play_hosts) | list)[:1]
    - mesh_revoked_proxies | length > 0
    - not ansible_check_mode
  block:
    - name: Read the cluster's deny list
      mesh_ca:
        program: "{{ mesh_command }}"
        argv: [deny, --list, --dir, "{{ mesh_ca_dir }}", --proxy, "{{ mesh_address }}"]
      register: mesh_listed

    - name: Sign the missing entries
      mesh_ca:
        program: "{{ mesh_command }}"
        argv: [deny, "-", --dir, "{{ mesh_ca_dir }}", --proxy, "{{ mesh_address }}"]
        stdin: "{{ mesh_unsigned | join('\n') }}"
      vars:
        mesh_signed: "{{ mesh_listed.stdout.splitlines() | select('search', '# signed') | map('regex_replace', ' *#.*', '') | list }}"
        mesh_unsigned: >-
          {{ mesh_revoked_proxies | map('regex_replace', '#.*', '') | map('split') | map('join', ' ') | difference(mesh_signed) | sort }}
      changed_when: true
      when: mesh_unsigned | length > 0
