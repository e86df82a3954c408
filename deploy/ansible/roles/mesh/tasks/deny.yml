# A proxy adds the lines of its file to the cluster's list. These tasks only append, because the file may have entries that
# version 0.6.0 has written, and that no list has yet.
- name: Create the state directory
  ansible.builtin.file:
    path: "{{ mesh_state_dir }}"
    state: directory
    owner: mesh
    group: mesh
    mode: "0700"

# An invalid line would keep the node from starting, and the role never removes one. The node does not read this file.
- name: Check and record the entries of the inventory
  ansible.builtin.copy:
    content: "{{ mesh_own_revoked | join('\n') ~ '\n' }}"
    dest: /etc/mesh/{{ mesh_name }}.revoked
    group: mesh
    mode: "0640"
    validate: mesh config check --skip-missing-files --role proxy --join /nonexistent/unused.join --set tls.deny=%s

- name: Look for the deny list
  ansible.builtin.stat:
    path: "{{ mesh_deny_file }}"
    get_checksum: false
  register: mesh_deny_stat

- name: Read the deny list
  ansible.builtin.slurp:
    src: "{{ mesh_deny_file }}"
  register: mesh_own_list
  when: mesh_deny_stat.stat.exists

# As the node's user, so that a link in the node's directory cannot lead root to another file.
- name: Add the missing entries
  ansible.builtin.command:
    argv: [runuser, -u, mesh, --, tee, --append, "{{ mesh_deny_file }}"]
    # The file may lack its last line break.
    stdin: "{{ ([''] + mesh_missing_entries) | join('\n') }}"
  vars:
    mesh_present: "{{ (mesh_own_list.content | default('') | b64decode).splitlines() | map('trim') | list }}"
    mesh_missing_entries: "{{ mesh_own_revoked | difference(mesh_present) | unique | sort }}"
  changed_when: true
  when: not mesh_deny_stat.stat.exists or mesh_missing_entries | length > 0
