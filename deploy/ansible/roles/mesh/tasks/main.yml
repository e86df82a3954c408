- name: Check the inventory
  ansible.builtin.assert:
    quiet: true
    that:
      - mesh_address | length > 0
      - mesh_node_names | unique | length == mesh_node_names | length
      - mesh_node_names | reject('match', '^[a-z]([a-z0-9-]*[a-z0-9])?$') | list == []
    fail_msg: >-
      Set mesh_address, and make each host either a proxy or an agent. The first label of a host's name is the name of its
      node. It must be in lower case, begin with a letter, and be unique, also among the removed hosts.
  vars:
    mesh_node_names: >-
      {{ (mesh_proxy_hosts + mesh_agent_hosts + mesh_removed_proxy_hosts + mesh_removed_agent_hosts)
       | map('regex_replace', '[.].*', '') | list }}
  run_once: true

- name: Install the package
  ansible.builtin.include_tasks: package.yml
  when: mesh_package | length > 0 and (mesh_is_node or 'mesh_monitors' in group_names)

- name: Look for the program
  ansible.builtin.stat:
    path: /usr/lib/mesh/node
    get_checksum: false
  register: mesh_program
  failed_when: not mesh_program.stat.exists and not ansible_check_mode
  when: mesh_is_node

- name: Set up the balancer
  ansible.builtin.include_tasks: balancer.yml
  when: "'mesh_balancers' in group_names"

# With --check, a host that would only now get the package has nothing more to compare.
- name: Set up the node
  when: mesh_is_node and mesh_program.stat.exists
  block:
    # First, so that a mistake in the config does not delay a revocation.
    - name: Revoke
      ansible.builtin.import_tasks: deny.yml

    - name: Issue or renew the identity
      ansible.builtin.import_tasks: identity.yml

    - name: Write the config
      ansible.builtin.import_tasks: config.yml

    - name: Apply the config
      ansible.builtin.import_tasks: apply.yml

    - name: Restart the proxies, one at a time
      ansible.builtin.include_tasks: restart-proxy.yml
      loop: "{{ mesh_proxy_hosts if mesh_role == 'proxy' else [] }}"
      loop_control:
        loop_var: mesh_turn
      when: hostvars[mesh_turn].mesh_needs_restart | default(false) | bool

    # A second process serves while the first restarts, also if the program stays the same.
    - name: Restart the agents without an outage
      ansible.builtin.command: mesh-upgrade /usr/lib/mesh/node
      changed_when: true
      when: mesh_role == 'agent' and mesh_needs_restart | bool

- name: Set up Prometheus
  ansible.builtin.include_tasks: monitor.yml
  when: "'mesh_monitors' in group_names"

# Last, because it needs a running proxy. Until then, the lines apply at the hosts of this run.
- name: Revoke proxies in the whole cluster
  ansible.builtin.include_tasks: sign.yml
  when:
    - inventory_hostname in (mesh_proxy_hosts | select('in', ansible_play_hosts) | list)[:1]
    - mesh_revoked | select('match', 'proxy:') | list | length > 0
    - not ansible_check_mode
