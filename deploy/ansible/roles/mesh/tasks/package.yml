# The package restarts no node.
- name: Install the package with apt
  ansible.builtin.apt:
    deb: "{{ mesh_package_file }}"
    allow_downgrade: true
  register: mesh_installation
  # For a file, the module does not wait for unattended upgrades.
  until: mesh_installation.stderr | default('') is not search('lock.* (was|is) locked')
  retries: "{{ mesh_wait_seconds | int // 5 }}"
  delay: 5
  when: mesh_package is not search('[.]rpm$')

- name: Install the package with dnf
  ansible.builtin.dnf:
    name: "{{ mesh_package_file }}"
    allow_downgrade: true
    # The file comes from the controller, and not from a repository.
    disable_gpg_check: true
  when: mesh_package is search('[.]rpm$')
