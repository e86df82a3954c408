- name: Refuse to change all hosts at once
  ansible.builtin.fail:
    msg: The role needs several plays for its canary and batches. Import mesh.yml with `import_playbook`.
