# Every proxy includes these tasks once for each turn, so that all wait for the proxy whose turn it is.
- name: Restart one proxy
  when: inventory_hostname == mesh_turn
  any_errors_fatal: true
  block:
    - name: Wait until all other proxies can take over from {{ mesh_turn }}
      ansible.builtin.uri:
        url: http://localhost/api/v1/status
        unix_socket: "{{ mesh_socket }}"
        use_proxy: false
      register: mesh_status
      until: mesh_status.json.proxy.peers_connected | default(-1) >= mesh_proxy_hosts | length - 1
      retries: "{{ mesh_wait_seconds }}"
      delay: 1
      when: mesh_before.json is defined

    - name: Restart {{ mesh_turn }}
      ansible.builtin.systemd:
        name: "{{ mesh_unit }}"
        state: restarted

    - name: Wait for the readiness of {{ mesh_turn }}
      ansible.builtin.uri:
        url: http://localhost/readyz/users
        unix_socket: "{{ mesh_socket }}"
        use_proxy: false
      register: mesh_ready
      until: mesh_ready.status == 200
      retries: "{{ mesh_wait_seconds }}"
      delay: 1
