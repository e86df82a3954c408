# Fails if mesh_installed_certificates has no certificate of the CA on the controller.
- name: Read the CA on the controller
  mesh_ca:
    program: "{{ mesh_command }}"
    argv: [show, --json, "{{ mesh_ca_dir }}/ca.pem"]
  register: mesh_ca_file

- name: Check that the node belongs to this CA
  ansible.builtin.assert:
    quiet: true
    that: mesh_ca_file.stdout | from_json | map(attribute='sha256') | select('in', mesh_installed_certificates) | list | length > 0
    fail_msg: "The identity of {{ mesh_identity_name }} is from another CA than that in {{ mesh_ca_dir }}: correct mesh_ca_dir, or delete its join file."
