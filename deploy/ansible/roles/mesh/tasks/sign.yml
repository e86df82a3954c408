# An entry about a proxy spreads only with the signature of the CA.
- name: Read the cluster's deny list
  ansible.builtin.command:
    argv: ["{{ mesh_command }}", certs, deny, --list, --dir, "{{ mesh_ca_dir }}", --proxy, "{{ mesh_address }}"]
  delegate_to: localhost
  become: false
  register: mesh_listed
  changed_when: false

- name: Sign the missing entries
  ansible.builtin.command:
    argv: ["{{ mesh_command }}", certs, deny, "-", --dir, "{{ mesh_ca_dir }}", --proxy, "{{ mesh_address }}"]
    stdin: "{{ mesh_unsigned | join('\n') }}"
  delegate_to: localhost
  become: false
  vars:
    mesh_signed: "{{ mesh_listed.stdout_lines | select('search', '# signed') | map('regex_replace', ' *#.*', '') | list }}"
    mesh_unsigned: >-
      {{ mesh_revoked | select('match', 'proxy:') | map('regex_replace', '#.*', '') | map('split') | map('join', ' ')
       | difference(mesh_signed) | sort }}
  changed_when: true
  when: mesh_unsigned | length > 0
