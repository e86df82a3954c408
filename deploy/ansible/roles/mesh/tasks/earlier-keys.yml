# The role cannot know whether an earlier disk had a key with this name. The new key has connected by now.
- name: Deny the earlier keys of a new node
  mesh_ca:
    program: "{{ mesh_command }}"
    argv: [deny, "-", --dir, "{{ mesh_ca_dir }}", --proxy, "{{ mesh_address }}"]
    # The CA signs this text, so the host may contribute only the time.
    stdin: "{{ mesh_role }}:{{ mesh_node }} issued-before {{ mesh_change.new_key_time | regex_replace('[^0-9TZ:-]', '') }}"
  changed_when: true

- name: Record that they are denied
  ansible.builtin.file:
    path: /etc/mesh/{{ mesh_node }}.new-key
    state: absent
  diff: false
