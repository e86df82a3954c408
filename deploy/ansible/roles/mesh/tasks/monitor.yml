# Prometheus notices changes of this file by itself. Its own config stays the operator's.
- name: Write the targets of Prometheus
  ansible.builtin.template:
    src: targets.json.j2
    dest: /etc/prometheus/mesh-proxies.json
    mode: "0644"
