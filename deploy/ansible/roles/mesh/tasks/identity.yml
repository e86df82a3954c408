# Leaves a join file for mesh_identity_role and mesh_identity_name in mesh_bundle.stdout.
- name: Check the CA
  ansible.builtin.include_tasks: authority.yml
  when: mesh_installed_certificates | length > 0

- name: Create the key and the certificate on the controller
  mesh_ca:
    program: "{{ mesh_command }}"
    argv: "{{ ['bundle', mesh_identity_role, mesh_identity_name, '--dir', mesh_ca_dir, '--proxy', mesh_address] + mesh_days }}"
  vars:
    # A CA without lifetimes would give agents 90 days, too few for a site that is switched off for a season.
    mesh_days: "{{ ['--days', 400] if mesh_identity_role == 'agent' and mesh_lifetimes_file is not file else [] }}"
  register: mesh_bundle
  failed_when: false
  no_log: true

# The previous task must hide its error together with the key.
- name: Check that they were created
  ansible.builtin.assert:
    quiet: true
    that: mesh_bundle.stdout is defined
    fail_msg: "{{ mesh_bundle.msg | default('') }}"
