# Prometheus notices changes of these files by itself. Its own config stays the operator's.
- name: Write the targets of Prometheus
  ansible.builtin.template:
    src: targets.json.j2
    dest: /etc/prometheus/mesh-{{ item }}.json
    mode: "0644"
  loop: [proxies, agents]
