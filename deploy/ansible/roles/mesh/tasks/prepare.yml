# Changes no running node, apart from the revocations. It leaves the nodes that differ from the inventory in the group
# mesh_changing.

# Any result of a host can contain facts. As variables, they would override the inventory, and could select ca.key as the package.
- name: Check that hosts cannot set variables
  ansible.builtin.assert:
    quiet: true
    that: not lookup('ansible.builtin.config', 'INJECT_FACTS_AS_VARS')
    fail_msg: >-
      Ansible lets hosts override variables, so an intruder in one host could get the CA key. Set inject_facts_as_vars = false
      below [defaults] in ansible.cfg, or ANSIBLE_INJECT_FACT_VARS=false in the environment.
  run_once: true

- name: Check the inventory
  ansible.builtin.assert:
    quiet: true
    that: mesh_mistakes == []
    fail_msg: "{{ mesh_mistakes | join(' ') }}"
  vars:
    mesh_names: >-
      {{ (mesh_proxy_hosts + mesh_agent_hosts + mesh_removed_proxy_hosts + mesh_removed_agent_hosts) | mesh_node_names(hostvars)
       + ['signer'] * mesh_signer_hosts | length }}
    mesh_mistakes: >-
      {{ ['Set mesh_address.'] * (mesh_address | length == 0)
       + ['Make each host either a proxy or an agent, and give each node its own name, also among the removed hosts. There can be one
           signer, whose name is `signer`.'] * (mesh_names | unique | length != mesh_names | length)
       + mesh_names | reject('match', '^[a-z]([a-z0-9-]*[a-z0-9])?$')
         | map('regex_replace', '$', ' is no name for a node: set mesh_name to a DNS label in lower case that begins with a letter.') | list
       + ['The signer has the CA key, so it must not be on the host of a proxy.'] * (mesh_signer_hosts | intersect(mesh_proxy_hosts) | length > 0)
       + ['Replace the group mesh_scraped_agents with metrics.discovery.'] * (groups.mesh_scraped_agents | default([]) | length > 0) }}
  run_once: true

# First, so that no other failure delays a revocation.
- name: Revoke
  mesh_revoke:
    directory: "{{ mesh_node_dir }}"
    entries: "{{ mesh_own_revoked }}"
  register: mesh_revocation
  when: mesh_is_node

# It needs a running proxy, so it is tried again after this run has started them.
- name: Revoke proxies in the whole cluster, if one runs
  ansible.builtin.import_tasks: sign.yml
  vars:
    mesh_must_sign: false

# Such an entry would spread without the CA's signature, and the agents would still accept the proxy.
- name: Check that mesh_denied names no proxy in another way
  ansible.builtin.assert:
    quiet: true
    that: mesh_unclear | length == 0
    fail_msg: >-
      The role revokes a proxy only as proxy:NAME, but these entries of mesh_denied may cover one: {{ mesh_unclear | join(', ') }}.
      Write names such as proxy:p1 or user:bob, or remove each entry and pass it to `mesh certs deny ENTRY --dir {{ mesh_ca_dir }}`.
  vars:
    mesh_unclear: "{{ mesh_denied | map('trim') | select('match', '(?i)serial|spiffe://[^/]*/proxy/') | list }}"

# A run that issues nothing needs no CA.
- name: Read the authorities that the nodes must trust
  mesh_ca:
    program: "{{ mesh_command }}"
    argv: [show, --json, "{{ mesh_ca_dir }}/ca.pem"]
  register: mesh_shown_ca
  failed_when: false
  run_once: true

- name: Set up the balancer
  ansible.builtin.include_tasks: balancer.yml
  when: "'mesh_balancers' in group_names"

- name: Copy the package
  ansible.builtin.copy:
    src: "{{ mesh_package_source }}"
    dest: "{{ mesh_package_file }}"
    mode: "0644"
  diff: false
  register: mesh_package_copy
  when: mesh_gets_package | bool

- name: Set up a host on which nothing depends on the binary yet
  when:
    - mesh_gets_package | bool and not ansible_check_mode
    - (not mesh_revocation.has_program if mesh_is_node else 'mesh_signers' not in group_names)
  block:
    - name: Install the package
      ansible.builtin.include_tasks: package.yml

    - name: Revoke on the new host
      mesh_revoke:
        directory: "{{ mesh_node_dir }}"
        entries: "{{ mesh_own_revoked }}"
      when: mesh_is_node

- name: Compare the node with the inventory
  ansible.builtin.include_tasks: plan.yml
  when: mesh_is_node

- name: Set up Prometheus
  ansible.builtin.include_tasks: monitor.yml
  when: "'mesh_monitors' in group_names"
