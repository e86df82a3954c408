# Last, so that it gets a binary that has passed the canaries.
- name: Set up the signer
  ansible.builtin.include_tasks: signer.yml
  when: inventory_hostname in mesh_signer_hosts

- name: Check that each proxy could restart
  ansible.builtin.assert:
    quiet: true
    that: mesh_change.outcome | default('') != 'postponed'
    fail_msg: "{{ mesh_change.msg | default('') }}. Repair that proxy, or add it to mesh_removed_proxies, and run the role again."
