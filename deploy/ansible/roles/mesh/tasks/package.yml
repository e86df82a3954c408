# The package restarts no node.
- name: Copy the package
  ansible.builtin.copy:
    src: "{{ mesh_package }}"
    dest: /var/cache/mesh-package{{ mesh_package | splitext | last }}
    mode: "0644"
  diff: false
  register: mesh_package_copy

- name: Install the copy
  when: not (ansible_check_mode and mesh_package_copy is changed)
  block:
    - name: Install it with apt
      ansible.builtin.apt:
        deb: /var/cache/mesh-package.deb
        allow_downgrade: true
      when: mesh_package is not search('[.]rpm$')

    - name: Install it with dnf
      ansible.builtin.dnf:
        name: /var/cache/mesh-package.rpm
        allow_downgrade: true
        # The file comes from the controller, and not from a repository.
        disable_gpg_check: true
      when: mesh_package is search('[.]rpm$')
