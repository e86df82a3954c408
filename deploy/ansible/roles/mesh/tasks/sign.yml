# An entry about a proxy spreads only with the signature of the CA. Until then, the lines apply at the hosts of this run.
- name: Sign the revocations of proxies
  when:
    - inventory_hostname in (mesh_proxy_hosts | select('in', ansible_play_hosts) | list)[:1]
    - mesh_revoked_proxies | length > 0
    - not ansible_check_mode
  block:
    - name: Read the cluster's deny list
      mesh_ca:
        program: "{{ mesh_command }}"
        argv: [deny, --list, --dir, "{{ mesh_ca_dir }}", --proxy, "{{ mesh_address }}"]
      register: mesh_listed
      failed_when: mesh_listed.stdout is undefined and mesh_must_sign and 'runs version 0.6.0' not in mesh_listed.msg

    - name: Sign the missing entries
      mesh_ca:
        program: "{{ mesh_command }}"
        argv: [deny, "-", --dir, "{{ mesh_ca_dir }}", --proxy, "{{ mesh_address }}"]
        stdin: "{{ mesh_unsigned | join('\n') }}"
      vars:
        mesh_signed: "{{ mesh_listed.stdout.splitlines() | select('search', '# signed') | map('regex_replace', ' *#.*', '') | list }}"
        mesh_unsigned: >-
          {{ mesh_revoked_proxies | map('regex_replace', '#.*', '') | map('split') | map('join', ' ') | difference(mesh_signed) | sort }}
      changed_when: true
      register: mesh_signing
      failed_when: mesh_signing.stdout is undefined and mesh_must_sign
      when: mesh_listed.stdout is defined and mesh_unsigned | length > 0
