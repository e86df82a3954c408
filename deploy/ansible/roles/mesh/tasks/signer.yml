- name: Install the package of the signer
  ansible.builtin.include_tasks: package.yml
  when: mesh_gets_package | bool and not ansible_check_mode

- name: Read the identity of the signer
  ansible.builtin.command:
    argv: [sh, -c, 'mesh certs show --json "$0" || exit 1', "{{ mesh_signer_dir }}/signer.join"]
  register: mesh_signer_identity
  check_mode: false
  # It is missing, has expired, or has other authorities. Otherwise the signer renews it.
  changed_when: >-
    mesh_signer_identity.rc != 0
    or mesh_authorities not in [[], (mesh_signer_identity.stdout | from_json)[1:] | map(attribute='sha256') | unique | list]
  failed_when: false

- name: Install the signer
  when: mesh_signer_identity is not changed or not ansible_check_mode
  block:
    - name: Create its directory
      ansible.builtin.file:
        path: "{{ mesh_signer_dir }}"
        state: directory
        owner: mesh-signer
        group: mesh-signer
        mode: "0700"

    # Before the key is copied, so that a wrong mesh_ca_dir does not replace it.
    - name: Check that it has this CA
      ansible.builtin.include_tasks: authority.yml
      vars:
        mesh_identity_name: signer
        mesh_installed_certificates: "{{ mesh_signer_identity.stdout | from_json | map(attribute='sha256') | list }}"
      when: mesh_signer_identity.stdout | length > 0

    - name: Issue its identity
      ansible.builtin.include_tasks: identity.yml
      vars:
        mesh_identity_role: agent
        mesh_identity_name: signer
        mesh_installed_certificates: []
      when: mesh_signer_identity is changed

    - name: Install its identity
      ansible.builtin.copy:
        content: "{{ mesh_bundle.stdout }}"
        dest: "{{ mesh_signer_dir }}/signer.join"
        owner: mesh-signer
        group: mesh-signer
        mode: "0600"
      diff: false
      no_log: true
      when: mesh_signer_identity is changed

    - name: Copy the CA
      ansible.builtin.copy:
        src: "{{ item }}"
        dest: "{{ mesh_signer_dir }}/"
        owner: mesh-signer
        group: mesh-signer
        mode: "0600"
      loop: "{{ ['ca.pem', 'ca.key', 'cluster.txt', 'lifetimes.toml'] | map('regex_replace', '^', mesh_ca_path ~ '/') | select('file') | list }}"
      diff: false

    # It reads the CA only at its start. Comparing with the process completes what an interrupted run has begun.
    - name: Compare the process with its files
      ansible.builtin.shell: |
        process=/proc/$(systemctl show --property=MainPID --value mesh-signer)
        start=$(date +%s --date "$(systemctl show --property=ExecMainStartTimestamp --value mesh-signer)")
        cmp --quiet $process/exe /usr/lib/mesh/node && [ "$(stat --format %Y {{ mesh_signer_dir }}/ca.* | sort -n | tail -n 1)" -le "$start" ]
      register: mesh_signer_process
      check_mode: false
      changed_when: false
      failed_when: false

    - name: Keep the denials for 0.6.0
      when: mesh_signer_process.rc != 0
      block:
        - name: Check whether the binary reads the cluster's deny list
          ansible.builtin.command: mesh certs deny --list --help
          register: mesh_list_help
          check_mode: false
          changed_when: false
          failed_when: false

        - name: Append the list to the signer's file
          mesh_revoke:
            directory: "{{ mesh_signer_dir }}"
            user: mesh-signer
            state_dir: "{{ mesh_signer_dir }}"
          when: mesh_list_help.rc != 0

    - name: Start the signer
      ansible.builtin.systemd:
        name: mesh-signer
        state: "{{ 'started' if mesh_signer_process.rc == 0 else 'restarted' }}"
        enabled: true

    - name: Wait until it is connected
      ansible.builtin.shell: |
        for _ in $(seq {{ mesh_wait_seconds | int }}); do
          [ "$(systemctl show --property=StatusText --value mesh-signer)" != ready ] || exit 0
          sleep 1
        done
        journalctl --quiet --output=cat --lines=5 --unit=mesh-signer >&2
        exit 1
      changed_when: false
