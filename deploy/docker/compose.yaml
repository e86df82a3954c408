# An example: two proxies, an agent, a web server that only the agent can reach, and Prometheus.
# First create the CA, from this directory. Its key stays in the volume mesh_certs, which no running node mounts:
#
#   docker compose run --rm certs init --cluster example.com --dir .
#
# Write a join file into the volume of each node:
#
#   docker compose run --rm --volume mesh_certs:/ca:ro proxy-1 certs bundle proxy proxy-1 --dir /ca --output node.join
#   docker compose run --rm --volume mesh_certs:/ca:ro proxy-2 certs bundle proxy proxy-2 --dir /ca --output node.join
#   docker compose run --rm --volume mesh_certs:/ca:ro agent certs bundle agent a1 --proxy proxy-1 --dir /ca --output node.join
#
# Then run `docker compose up --detach`. Either proxy reaches the web server:
#
#   curl http://127.0.0.1:8123/client/a1/http/web/
#   curl http://127.0.0.1:8124/client/a1/http/web/
#
# and `docker compose exec proxy-1 /usr/bin/mesh peers` lists the peers of one.

# The nodes reload proxy.toml and agent.toml when they change. Many editors replace the file, which a
# container does not notice: run `docker compose restart` in that case.

name: mesh

x-node: &node
  image: mesh
  build: { context: ../.., dockerfile: deploy/docker/Dockerfile }
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # Above the longest default of drain_deadline. A node ends as soon as it has drained.
  stop_grace_period: 620s

services:
  certs:
    <<: *node
    restart: "no"
    profiles: [certs]
    entrypoint: [/usr/bin/mesh, certs]
    # The nodes' user owns this directory in the image, and therefore the volume.
    volumes: ["certs:/var/lib/mesh"]

  proxy-1:
    <<: *node
    command: [--config, /etc/mesh/proxy.toml]
    environment:
      MESH__QUIC__ADVERTISE: proxy-1:7443
    volumes: ["./proxy.toml:/etc/mesh/proxy.toml:ro", "proxy-1:/var/lib/mesh"]
    ports: ["127.0.0.1:8123:8123"]
    networks: [public]

  proxy-2:
    <<: *node
    command: [--config, /etc/mesh/proxy.toml]
    environment:
      MESH__QUIC__ADVERTISE: proxy-2:7443
    volumes: ["./proxy.toml:/etc/mesh/proxy.toml:ro", "proxy-2:/var/lib/mesh"]
    ports: ["127.0.0.1:8124:8123"]
    networks: [public]

  agent:
    <<: *node
    command: [--config, /etc/mesh/agent.toml]
    volumes: ["./agent.toml:/etc/mesh/agent.toml:ro", "agent:/var/lib/mesh"]
    networks: [public, private]

  web:
    image: nginx:stable
    networks: [private]

  prometheus:
    image: prom/prometheus
    volumes: ["./prometheus.yml:/etc/prometheus/prometheus.yml:ro"]
    ports: ["127.0.0.1:9090:9090"]
    networks: [public]

networks:
  public:
  private:
    internal: true

volumes:
  certs:
    name: mesh_certs
  proxy-1:
  proxy-2:
  agent:
