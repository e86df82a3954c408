# `mesh certs deny` writes to the same file, so these tasks only append.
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

# A new proxy would otherwise admit those whom only `mesh certs deny` has revoked. It fails if it cannot reach one.
- name: Read the deny lists of the other proxies, for a new one
  ansible.builtin.command:
    argv: [sh, -c, 'if [ -e "$0" ]; then runuser -u mesh -- cat "$0"; fi', "/var/lib/mesh/{{ item | regex_replace('[.].*', '') }}/denied.txt"]
  delegate_to: "{{ item }}"
  loop: "{{ mesh_proxy_hosts if mesh_role == 'proxy' and not mesh_deny_stat.stat.exists else [] }}"
  register: mesh_other_lists
  changed_when: false
  check_mode: false

# As the node's user, so that a link in the node's directory cannot lead root to another file.
- name: Add the missing entries
  ansible.builtin.command:
    argv: [runuser, -u, mesh, --, tee, --append, "{{ mesh_deny_file }}"]
    # The file may lack its last line break.
    stdin: "{{ ([''] + mesh_missing_entries) | join('\n') }}"
  vars:
    mesh_copied: "{{ mesh_other_lists.results | default([]) | map(attribute='stdout_lines') | flatten | map('trim') | select | list }}"
    mesh_present: "{{ (mesh_own_list.content | default('') | b64decode).splitlines() | map('trim') | list }}"
    mesh_missing_entries: "{{ (mesh_own_revoked + mesh_copied) | difference(mesh_present) | unique | sort }}"
  changed_when: true
  when: not mesh_deny_stat.stat.exists or mesh_missing_entries | length > 0
