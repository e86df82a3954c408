- name: Look for nginx
  ansible.builtin.stat:
    path: /usr/lib/nginx/modules/ngx_stream_module.so
    get_checksum: false
  register: mesh_nginx_module
  changed_when: not mesh_nginx_module.stat.exists

# With --check, a host that would only now get nginx has nothing to compare.
- name: Run nginx
  when: mesh_nginx_module.stat.exists or not ansible_check_mode
  block:
    - name: Install nginx
      ansible.builtin.apt:
        name: [nginx, libnginx-mod-stream]
        # A new host has no package lists yet.
        update_cache: "{{ not mesh_nginx_module.stat.exists }}"

    # The inventory cannot restore it. The option `backup` fails on file systems that reject chattr, such as an overlay.
    - name: Keep the config from before the first run
      ansible.builtin.command:
        cmd: cp -p /etc/nginx/nginx.conf /etc/nginx/nginx.conf.orig
        creates: /etc/nginx/nginx.conf.orig
        removes: /etc/nginx/nginx.conf

    - name: Check and write the config of nginx
      ansible.builtin.template:
        src: nginx.conf.j2
        dest: /etc/nginx/nginx.conf
        mode: "0644"
        validate: nginx -t -c %s
      register: mesh_nginx_config

    # At once, and not in a handler, because a later failure would leave a removed proxy in use.
    - name: Start or reload nginx
      ansible.builtin.systemd:
        name: nginx
        state: "{{ 'reloaded' if mesh_nginx_config.changed else 'started' }}"
        enabled: true
