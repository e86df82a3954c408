# ansible-playbook --inventory inventory.yml mesh.yml
# docs/start/ansible.md describes the inventory.
#
# Each play sets its strategy, because `free` would change all hosts at once. With `max_fail_percentage: 0`, a failure
# ends the whole run, while a host that is unreachable is only left out. Ansible does not count a failure in a block with
# `always`, so the role has none.
- name: Revoke, and check the changes on all hosts
  hosts: "{{ ['mesh_proxies', 'mesh_agents', 'mesh_signers', 'mesh_balancers', 'mesh_monitors'] | select('in', groups) | join(':') or 'mesh_proxies' }}"
  become: true
  gather_facts: false
  strategy: linear
  max_fail_percentage: 0
  tasks:
    - name: Prepare
      ansible.builtin.import_role:
        name: mesh
        tasks_from: prepare

# A stopped proxy comes first, because no other one may restart without it.
- name: Change the proxies, one at a time
  hosts: "{{ 'mesh_stopped:' if 'mesh_stopped' in groups else '' }}mesh_proxies:&mesh_proxies:{{ '&mesh_changing' if 'mesh_changing' in groups else '!all' }}"
  become: true
  gather_facts: false
  strategy: linear
  max_fail_percentage: 0
  serial: 1
  tasks:
    - name: Change
      ansible.builtin.import_role:
        name: mesh
        tasks_from: change

- name: Retire the removed nodes
  hosts: mesh_proxies
  become: true
  gather_facts: false
  strategy: linear
  max_fail_percentage: 0
  tasks:
    - name: Retire
      ansible.builtin.import_role:
        name: mesh
        tasks_from: retire

# Apart from the other changes, so that a mere renewal is not their canary.
- name: Renew the certificates of agents
  hosts: "mesh_agents:{{ '&mesh_renewing' if 'mesh_renewing' in groups else '!all' }}"
  become: true
  gather_facts: false
  strategy: linear
  max_fail_percentage: 0
  serial: [1, 5, 20%]
  tasks:
    - name: Change
      ansible.builtin.import_role:
        name: mesh
        tasks_from: change

- name: Change the agents, first a canary and then batches
  hosts: "mesh_agents:{{ '&mesh_changing' if 'mesh_changing' in groups else '!all' }}{{ ':!mesh_renewing' if 'mesh_renewing' in groups else '' }}"
  become: true
  gather_facts: false
  strategy: linear
  max_fail_percentage: 0
  serial: [1, 5, 20%]
  tasks:
    - name: Change
      ansible.builtin.import_role:
        name: mesh
        tasks_from: change

- name: Complete the run
  hosts: "mesh_proxies{{ ':mesh_signers' if 'mesh_signers' in groups else '' }}"
  become: true
  gather_facts: false
  strategy: linear
  tasks:
    - name: Complete
      ansible.builtin.import_role:
        name: mesh
        tasks_from: complete
