- name: Look for the identity
  ansible.builtin.stat:
    path: "{{ mesh_join_file }}"
    get_checksum: false
  register: mesh_join

- name: Read its certificates
  ansible.builtin.command:
    argv: [mesh, certs, show, --json, "{{ mesh_join_file }}"]
  register: mesh_installed
  changed_when: false
  # An expired certificate is shown too.
  failed_when: mesh_installed.stdout == ''
  check_mode: false
  when: mesh_join.stat.exists

# A signer renews before the last quarter, so the role never replaces a certificate that the node keeps current.
- name: Decide whether an identity is due
  ansible.builtin.set_fact:
    mesh_is_due: "{{ not mesh_join.stat.exists or mesh_left_seconds | float * 4 < mesh_lifetime_seconds | float }}"
  vars:
    mesh_leaf: "{{ mesh_installed.stdout | from_json | first }}"
    mesh_format: "%Y-%m-%dT%H:%M:%SZ"
    mesh_lifetime_seconds: "{{ (mesh_leaf.not_after | to_datetime(mesh_format) - mesh_leaf.not_before | to_datetime(mesh_format)).total_seconds() }}"
    mesh_left_seconds: "{{ (mesh_leaf.not_after | to_datetime(mesh_format) - now(utc=true, fmt=mesh_format) | to_datetime(mesh_format)).total_seconds() }}"

- name: Issue an identity
  when: mesh_is_due | bool
  block:
    - name: Read the CA on the controller
      ansible.builtin.command:
        argv: ["{{ mesh_command }}", certs, show, --json, "{{ mesh_ca_dir }}/ca.pem"]
      delegate_to: localhost
      become: false
      register: mesh_ca
      changed_when: false
      check_mode: false

    - name: Check that the node belongs to this CA
      ansible.builtin.assert:
        quiet: true
        that: mesh_ca.stdout | from_json | map(attribute='sha256') | select('in', mesh_installed.stdout) | list | length > 0
        fail_msg: "{{ mesh_join_file }} is from another CA than that in {{ mesh_ca_dir }}: correct mesh_ca_dir, or delete that file."
      when: mesh_join.stat.exists

    - name: Create the key and the certificate on the controller
      ansible.builtin.command:
        argv: ["{{ mesh_command }}", certs, bundle, "{{ mesh_role }}", "{{ mesh_name }}", --dir, "{{ mesh_ca_dir }}", --proxy, "{{ mesh_address }}"]
      delegate_to: localhost
      become: false
      register: mesh_bundle
      changed_when: true
      failed_when: false
      no_log: true

    # The previous task must hide its error together with the key.
    - name: Check that they were created
      ansible.builtin.assert:
        quiet: true
        that: mesh_bundle.rc == 0
        fail_msg: "{{ mesh_bundle.stderr | default('') }}"
      when: not ansible_check_mode

    - name: Install the identity
      ansible.builtin.copy:
        content: "{{ mesh_bundle.stdout ~ '\n' }}"
        dest: "{{ mesh_join_file }}"
        owner: mesh
        group: mesh
        mode: "0600"
      diff: false
      no_log: true
