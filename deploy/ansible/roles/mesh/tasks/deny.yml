# `mesh certs deny` writes to the same file, so these tasks only append.
- name: Create the state directory
  ansible.builtin.file:
    path: "{{ mesh_state_dir }}"
    state: directory
    owner: mesh
    group: mesh
    mode: "0700"

- name: Read the deny list
  ansible.builtin.slurp:
    src: "{{ mesh_deny_file }}"
  register: mesh_own_list
  failed_when: mesh_own_list.content is undefined and 'file not found' not in mesh_own_list.msg

# A new node would otherwise admit those whom only `mesh certs deny` has revoked.
- name: Read the deny lists of the proxies, for a new node
  ansible.builtin.slurp:
    src: /var/lib/mesh/{{ hostvars[item].inventory_hostname_short }}/denied.txt
  delegate_to: "{{ item }}"
  loop: "{{ mesh_proxy_hosts }}"
  register: mesh_other_lists
  ignore_unreachable: true
  failed_when: false
  when: mesh_own_list.content is undefined and mesh_role == 'proxy'

# As the node's user, so that a link in the node's directory cannot lead root to another file.
- name: Add the missing entries
  ansible.builtin.command:
    argv: [runuser, -u, mesh, --, tee, --append, "{{ mesh_deny_file }}"]
    # The file may lack its last line break.
    stdin: "{{ ([''] + mesh_missing_entries) | join('\n') }}"
  vars:
    mesh_copied: >-
      {{ mesh_other_lists.results | default([]) | selectattr('content', 'defined') | map(attribute='content')
       | map('b64decode') | map('split', '\n') | flatten | map('trim') | select | list }}
    # Agents must refuse revoked proxies. They need not learn the names of other agents and of users.
    mesh_wanted: "{{ mesh_revoked + mesh_copied if mesh_role == 'proxy' else mesh_revoked | select('match', 'proxy:') | list }}"
    mesh_present: "{{ (mesh_own_list.content | default('') | b64decode).splitlines() | map('trim') | list }}"
    mesh_missing_entries: "{{ mesh_wanted | difference(mesh_present) | sort }}"
  changed_when: true
  when: mesh_own_list.content is undefined or mesh_missing_entries | length > 0
