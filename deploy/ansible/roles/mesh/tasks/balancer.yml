- name: Install nginx
  ansible.builtin.apt:
    name: [nginx, libnginx-mod-stream]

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
