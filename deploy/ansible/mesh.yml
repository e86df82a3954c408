# ansible-playbook --inventory inventory.yml mesh.yml
# docs/start/ansible.md describes the inventory.
- name: Run the mesh
  hosts: mesh_proxies:mesh_agents:mesh_balancers:mesh_monitors
  become: true
  gather_facts: false
  roles:
    - mesh
