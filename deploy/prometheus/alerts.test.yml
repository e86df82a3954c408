# When each alert fires, and when it does not: `promtool test rules alerts.test.yml`.
#
# Each case has a node `bad` with one fault, and a healthy node `good`. The complete list of firing
# alerts is compared, so that no other alert may fire.

rule_files:
  - alerts.yml

evaluation_interval: 1m

tests:
  - name: a healthy fleet
    interval: 1m
    input_series:
      - { series: 'up{job="mesh-proxy", instance="good"}', values: 1x120 }
      - { series: 'mesh_agent_desired_proxies{instance="a1"}', values: 3x120 }
      - { series: 'mesh_agent_connected_proxies{instance="a1"}', values: 3x120 }
      - { series: 'mesh_agent_connections{instance="a1"}', values: 3x120 }
      - { series: 'mesh_proxy_agents_cloned{instance="good"}', values: 0x120 }
      - { series: 'mesh_proxy_desired_peers{instance="good"}', values: 2x120 }
      - { series: 'mesh_proxy_connected_peers{instance="good"}', values: 2x120 }
      - { series: 'mesh_draining{instance="good"}', values: 0x120 }
      - { series: 'mesh_drain_deadline_timestamp_seconds{instance="good"}', values: 0x120 }
      - { series: 'mesh_store_connected{instance="good"}', values: 1x120 }
      - { series: 'mesh_config_last_reload_successful{instance="good"}', values: 1x120 }
    promql_expr_test:
      - { expr: 'ALERTS', eval_time: 2h, exp_samples: [] }

  - name: an agent has lost all proxies, another one of three, and one only for a moment
    interval: 1m
    input_series:
      - { series: 'mesh_agent_desired_proxies{instance="cut-off"}', values: 3x30 }
      - { series: 'mesh_agent_connected_proxies{instance="cut-off"}', values: 3x4 0x25 }
      - { series: 'mesh_agent_connections{instance="cut-off"}', values: 3x4 0x25 }
      - { series: 'mesh_agent_desired_proxies{instance="lacking"}', values: 3x30 }
      - { series: 'mesh_agent_connected_proxies{instance="lacking"}', values: 2x30 }
      - { series: 'mesh_agent_connections{instance="lacking"}', values: 2x30 }
      - { series: 'mesh_agent_desired_proxies{instance="back"}', values: 3x30 }
      - { series: 'mesh_agent_connected_proxies{instance="back"}', values: 0x3 3x26 }
      - { series: 'mesh_agent_connections{instance="back"}', values: 0x3 3x26 }
    promql_expr_test:
      - { expr: 'sum by (alertname, instance) (ALERTS{alertstate="firing"})', eval_time: 9m, exp_samples: [] }
      - expr: sum by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="MeshAgentDisconnected", instance="cut-off"}', value: 1 }
          - { labels: '{alertname="MeshAgentBelowDesired", instance="cut-off"}', value: 1 }
          - { labels: '{alertname="MeshAgentBelowDesired", instance="lacking"}', value: 1 }

  - name: two proxies report missing agents
    interval: 1m
    input_series:
      - { series: 'mesh_proxy_agents_missing{job="mesh-proxy", instance="p1"}', values: 2x30 }
      - { series: 'mesh_proxy_agents_missing{job="mesh-proxy", instance="p2"}', values: 2x30 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 9m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 10m
        exp_samples:
          - labels: 'ALERTS{alertname="MeshAgentsMissing", alertstate="firing", job="mesh-proxy", severity="critical"}'
            value: 1

  - name: an expected agent is missing, and another one returns
    interval: 1m
    input_series:
      - { series: 'mesh_proxy_expected_agent_missing{job="mesh-proxy", instance="p1", agent="bad"}', values: 1x20 }
      - { series: 'mesh_proxy_expected_agent_missing{job="mesh-proxy", instance="p2", agent="bad"}', values: 1x20 }
      - { series: 'mesh_proxy_expected_agent_missing{job="mesh-proxy", instance="p1", agent="good"}', values: 1x7 stale }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 9m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 10m
        exp_samples:
          - labels: 'ALERTS{alertname="MeshExpectedAgentMissing", alertstate="firing", job="mesh-proxy", agent="bad", severity="warning"}'
            value: 1

  - name: a service fails its health check, and another one only for a moment
    interval: 1m
    input_series:
      - { series: 'mesh_agent_health_check_failing{instance="bad", service="web"}', values: 1x20 }
      - { series: 'mesh_agent_health_check_failing{instance="good", service="web"}', values: 1x3 0x17 }
      - { series: 'mesh_proxy_health_checks_failing{job="mesh-proxy", instance="p1"}', values: 2x3 1x17 }
      - { series: 'mesh_proxy_health_checks_failing{job="mesh-proxy", instance="p2"}', values: 0x20 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 9m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 10m
        exp_samples:
          - labels: 'ALERTS{alertname="MeshHealthCheckFailing", alertstate="firing", instance="bad", service="web", severity="warning"}'
            value: 1
          - labels: 'ALERTS{alertname="MeshHealthCheckFailing", alertstate="firing", job="mesh-proxy", severity="warning"}'
            value: 1

  - name: sites have no healthy agent
    interval: 1m
    input_series:
      # No agent is connected.
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p1", site="absent/", state="healthy"}', values: 0x10 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p1", site="absent/", state="unhealthy"}', values: 0x10 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p1", site="absent/", state="remote"}', values: 0x10 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p2", site="absent/", state="healthy"}', values: 0x10 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p2", site="absent/", state="unhealthy"}', values: 0x10 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p2", site="absent/", state="remote"}', values: 0x10 }
      # Each proxy holds one unhealthy agent, and does not know the health of the other.
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p1", site="sick/", state="healthy"}', values: 0x10 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p1", site="sick/", state="unhealthy"}', values: 1x10 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p1", site="sick/", state="remote"}', values: 1x10 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p2", site="sick/", state="healthy"}', values: 0x10 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p2", site="sick/", state="unhealthy"}', values: 1x10 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p2", site="sick/", state="remote"}', values: 1x10 }
      # The other sites work.
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p1", site="one-healthy/", state="healthy"}', values: 0x10 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p1", site="one-healthy/", state="unhealthy"}', values: 1x10 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p1", site="one-healthy/", state="remote"}', values: 1x10 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p2", site="one-healthy/", state="healthy"}', values: 1x10 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p2", site="one-healthy/", state="unhealthy"}', values: 0x10 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p2", site="one-healthy/", state="remote"}', values: 1x10 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p1", site="other-cluster/", state="healthy"}', values: 0x10 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p1", site="other-cluster/", state="unhealthy"}', values: 0x10 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p1", site="other-cluster/", state="remote"}', values: 1x10 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p1", site="restarted/", state="healthy"}', values: 0x1 1x9 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p1", site="restarted/", state="unhealthy"}', values: 0x10 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p1", site="restarted/", state="remote"}', values: 0x10 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 1m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 2m
        exp_samples:
          - labels: 'ALERTS{alertname="MeshSiteUnavailable", alertstate="firing", job="mesh-proxy", site="absent/", severity="critical"}'
            value: 1
          - labels: 'ALERTS{alertname="MeshSiteUnavailable", alertstate="firing", job="mesh-proxy", site="sick/", severity="critical"}'
            value: 1

  - name: a site keeps failing, and another one is quiet after a short outage
    interval: 1m
    input_series:
      - { series: 'mesh_site_failing_seconds{job="mesh-proxy", instance="p1", site="bad/"}', values: 0+60x30 }
      - { series: 'mesh_site_failing_seconds{job="mesh-proxy", instance="p2", site="bad/"}', values: 0+30x30 }
      - { series: 'mesh_site_failing_seconds{job="mesh-proxy", instance="p1", site="good/"}', values: 20x30 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 4m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 5m
        exp_samples:
          - labels: 'ALERTS{alertname="MeshSiteFailing", alertstate="firing", job="mesh-proxy", site="bad/", severity="critical"}'
            value: 1

  - name: ports have no healthy agent
    interval: 1m
    input_series:
      # No agent is connected.
      - { series: 'mesh_port_agents{job="mesh-proxy", instance="p1", listen="0.0.0.0:22", state="healthy"}', values: 0x10 }
      - { series: 'mesh_port_agents{job="mesh-proxy", instance="p1", listen="0.0.0.0:22", state="unhealthy"}', values: 0x10 }
      - { series: 'mesh_port_agents{job="mesh-proxy", instance="p1", listen="0.0.0.0:22", state="remote"}', values: 0x10 }
      # Only one proxy knows that the agent is unhealthy.
      - { series: 'mesh_port_agents{job="mesh-proxy", instance="p1", listen="0.0.0.0:25", state="healthy"}', values: 0x10 }
      - { series: 'mesh_port_agents{job="mesh-proxy", instance="p1", listen="0.0.0.0:25", state="unhealthy"}', values: 1x10 }
      - { series: 'mesh_port_agents{job="mesh-proxy", instance="p1", listen="0.0.0.0:25", state="remote"}', values: 0x10 }
      - { series: 'mesh_port_agents{job="mesh-proxy", instance="p2", listen="0.0.0.0:25", state="healthy"}', values: 0x10 }
      - { series: 'mesh_port_agents{job="mesh-proxy", instance="p2", listen="0.0.0.0:25", state="unhealthy"}', values: 0x10 }
      - { series: 'mesh_port_agents{job="mesh-proxy", instance="p2", listen="0.0.0.0:25", state="remote"}', values: 1x10 }
      # The agent is in another cluster.
      - { series: 'mesh_port_agents{job="mesh-proxy", instance="p1", listen="0.0.0.0:26", state="healthy"}', values: 0x10 }
      - { series: 'mesh_port_agents{job="mesh-proxy", instance="p1", listen="0.0.0.0:26", state="unhealthy"}', values: 0x10 }
      - { series: 'mesh_port_agents{job="mesh-proxy", instance="p1", listen="0.0.0.0:26", state="remote"}', values: 1x10 }
      # The agent restarts.
      - { series: 'mesh_port_agents{job="mesh-proxy", instance="p1", listen="0.0.0.0:27", state="healthy"}', values: 0x1 1x9 }
      - { series: 'mesh_port_agents{job="mesh-proxy", instance="p1", listen="0.0.0.0:27", state="unhealthy"}', values: 0x10 }
      - { series: 'mesh_port_agents{job="mesh-proxy", instance="p1", listen="0.0.0.0:27", state="remote"}', values: 0x10 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 1m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 2m
        exp_samples:
          - labels: 'ALERTS{alertname="MeshPortUnavailable", alertstate="firing", job="mesh-proxy", listen="0.0.0.0:22", severity="critical"}'
            value: 1
          - labels: 'ALERTS{alertname="MeshPortUnavailable", alertstate="firing", job="mesh-proxy", listen="0.0.0.0:25", severity="critical"}'
            value: 1

  - name: a port keeps failing, and another one is quiet after a short outage
    interval: 1m
    input_series:
      - { series: 'mesh_port_failing_seconds{job="mesh-proxy", instance="p1", listen="0.0.0.0:22"}', values: 0+60x30 }
      - { series: 'mesh_port_failing_seconds{job="mesh-proxy", instance="p2", listen="0.0.0.0:22"}', values: 0+30x30 }
      - { series: 'mesh_port_failing_seconds{job="mesh-proxy", instance="p1", listen="0.0.0.0:25"}', values: 20x30 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 4m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 5m
        exp_samples:
          - labels: 'ALERTS{alertname="MeshPortFailing", alertstate="firing", job="mesh-proxy", listen="0.0.0.0:22", severity="critical"}'
            value: 1

  - name: the problems of ports raise no second alert
    interval: 1m
    input_series:
      - { series: 'mesh_problems{instance="p1", kind="ports_unavailable"}', values: 1x40 }
      - { series: 'mesh_problems{instance="p1", kind="ports_failing"}', values: 1x40 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 35m, exp_samples: [] }

  - name: an agent has a clone
    interval: 1m
    input_series:
      - { series: 'mesh_proxy_agents_cloned{instance="bad"}', values: 0x4 1x20 }
      - { series: 'mesh_proxy_agents_cloned{instance="good"}', values: 0x4 1x2 0x18 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 9m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 10m
        exp_samples:
          - labels: 'ALERTS{alertname="MeshAgentsCloned", alertstate="firing", instance="bad", severity="warning"}'
            value: 1

  - name: a node and an unrelated target are down
    interval: 1m
    input_series:
      - { series: 'up{job="mesh-agent", instance="bad"}', values: 0x20 }
      - { series: 'up{job="mesh-agent", instance="good"}', values: 1x20 }
      - { series: 'up{job="postgres", instance="other"}', values: 0x20 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 4m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 5m
        exp_samples:
          - labels: 'ALERTS{alertname="MeshNodeDown", alertstate="firing", job="mesh-agent", instance="bad", severity="critical"}'
            value: 1

  - name: a proxy has no peers, another lacks one, and a third wants none
    interval: 1m
    input_series:
      - { series: 'mesh_proxy_desired_peers{instance="alone"}', values: 1x30 }
      - { series: 'mesh_proxy_connected_peers{instance="alone"}', values: 0x30 }
      - { series: 'mesh_proxy_desired_peers{instance="lacking"}', values: 3x30 }
      - { series: 'mesh_proxy_connected_peers{instance="lacking"}', values: 2x30 }
      - { series: 'mesh_proxy_desired_peers{instance="single"}', values: 0x30 }
      - { series: 'mesh_proxy_connected_peers{instance="single"}', values: 0x30 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 4m, exp_samples: [] }
      - expr: ALERTS{alertstate="firing"}
        eval_time: 10m
        exp_samples:
          - labels: 'ALERTS{alertname="MeshProxyWithoutPeers", alertstate="firing", instance="alone", severity="critical"}'
            value: 1
          - labels: 'ALERTS{alertname="MeshProxyLacksPeers", alertstate="firing", instance="lacking", severity="warning"}'
            value: 1

  - name: two proxies drain, and one is over its deadline of five minutes
    interval: 1m
    input_series:
      - { series: 'mesh_draining{instance="bad"}', values: 1x30 }
      - { series: 'mesh_drain_deadline_timestamp_seconds{instance="bad"}', values: 300x30 }
      - { series: 'mesh_draining{instance="good"}', values: 1x30 }
      - { series: 'mesh_drain_deadline_timestamp_seconds{instance="good"}', values: 3600x30 }
    promql_expr_test:
      - { expr: 'ALERTS', eval_time: 6m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 8m
        exp_samples:
          - labels: 'ALERTS{alertname="MeshDrainStuck", alertstate="firing", instance="bad", severity="warning"}'
            value: 1

  - name: a store cannot be read, another one could not for a moment
    interval: 1m
    input_series:
      - { series: 'mesh_store_connected{instance="bad"}', values: 0x20 }
      - { series: 'mesh_store_connected{instance="good"}', values: 0x3 1x16 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 4m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 5m
        exp_samples:
          - labels: 'ALERTS{alertname="MeshStoreUnreachable", alertstate="firing", instance="bad", severity="warning"}'
            value: 1

  - name: a config was rejected
    interval: 1m
    input_series:
      - { series: 'mesh_config_last_reload_successful{instance="bad"}', values: 1x4 0x20 }
      - { series: 'mesh_config_last_reload_successful{instance="good"}', values: 1x24 }
    promql_expr_test:
      - { expr: 'ALERTS', eval_time: 4m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 6m
        exp_samples:
          - labels: 'ALERTS{alertname="MeshConfigReloadFailed", alertstate="firing", instance="bad", severity="warning"}'
            value: 1

  - name: a restart is pending, and a reload waits for a writer
    interval: 1m
    input_series:
      - { series: 'mesh_problems{instance="bad", kind="restart_pending"}', values: 0 1x20 }
      - { series: 'mesh_problems{instance="bad", kind="reload_delayed"}', values: 0 1x20 }
      - { series: 'mesh_problems{instance="good", kind="restart_pending"}', values: 0 1x10 0x10 }
      - { series: 'mesh_problems{instance="good", kind="reload_delayed"}', values: 0 1x3 0x17 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 5m, exp_samples: [] }
      - expr: ALERTS{alertstate="firing"}
        eval_time: 15m
        exp_samples:
          - labels: 'ALERTS{alertname="MeshReloadDelayed", alertstate="firing", instance="bad", kind="reload_delayed", severity="warning"}'
            value: 1
      - expr: ALERTS
        eval_time: 16m
        exp_samples:
          - labels: 'ALERTS{alertname="MeshReloadDelayed", alertstate="firing", instance="bad", kind="reload_delayed", severity="warning"}'
            value: 1
          - labels: 'ALERTS{alertname="MeshRestartPending", alertstate="firing", instance="bad", kind="restart_pending", severity="warning"}'
            value: 1

  - name: a disk hangs, or is slow once
    interval: 30s
    input_series:
      - { series: 'mesh_problems{instance="bad", kind="file_overdue"}', values: 0 1x10 }
      - { series: 'mesh_problems{instance="good", kind="file_overdue"}', values: 0 1 0x9 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 2m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 4m
        exp_samples:
          - labels: 'ALERTS{alertname="MeshFileOverdue", alertstate="firing", instance="bad", kind="file_overdue", severity="critical"}'
            value: 1

  # 600 dials a minute each: a tenth fails at `bad`, a hundredth at `good`; at `user` it is the users'
  # fault, and `quiet` has too few dials for an alert.
  - name: dials fail
    interval: 1m
    input_series:
      - { series: 'mesh_dials_total{instance="bad", path="local", result="ok"}', values: 0+540x40 }
      - { series: 'mesh_dials_total{instance="bad", path="peer", result="lost"}', values: 0+60x40 }
      - { series: 'mesh_dials_total{instance="good", path="local", result="ok"}', values: 0+594x40 }
      - { series: 'mesh_dials_total{instance="good", path="peer", result="lost"}', values: 0+6x40 }
      - { series: 'mesh_dials_total{instance="user", path="local", result="ok"}', values: 0+300x40 }
      - { series: 'mesh_dials_total{instance="user", path="none", result="no_agent"}', values: 0+300x40 }
      - { series: 'mesh_dials_total{instance="quiet", path="local", result="timeout"}', values: 0+1x40 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 9m, exp_samples: [] }
      - expr: ALERTS{alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="MeshDialErrors", alertstate="firing", instance="bad", severity="critical"}'
            value: 1

  # At `bad` 40 of 50 streams wait all the time, and carry 1 kB a second each. `fast` waits as long,
  # because it saturates the link; `good` has 40 such streams of 1,000.
  - name: streams are blocked
    interval: 1m
    input_series:
      - { series: 'mesh_stream_flow_blocked_seconds_total{instance="bad"}', values: 0+2400x40 }
      - { series: 'mesh_streams_open{instance="bad"}', values: 50x40 }
      - { series: 'mesh_stream_bytes_total{instance="bad", direction="sent"}', values: 0+2400000x40 }
      - { series: 'mesh_stream_flow_blocked_seconds_total{instance="fast"}', values: 0+2400x40 }
      - { series: 'mesh_streams_open{instance="fast"}', values: 50x40 }
      - { series: 'mesh_stream_bytes_total{instance="fast", direction="sent"}', values: 0+6000000000x40 }
      - { series: 'mesh_stream_flow_blocked_seconds_total{instance="good"}', values: 0+2400x40 }
      - { series: 'mesh_streams_open{instance="good"}', values: 1000x40 }
      - { series: 'mesh_stream_bytes_total{instance="good", direction="sent"}', values: 0+2400000x40 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 4m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="MeshStreamsBlocked", alertstate="firing", instance="bad", severity="warning"}'
            value: 1

  - name: packets are lost
    interval: 1m
    input_series:
      - { series: 'mesh_quic_sent_packets_total{instance="bad"}', values: 0+6000x40 }
      - { series: 'mesh_quic_lost_packets_total{instance="bad"}', values: 0+600x40 }
      - { series: 'mesh_quic_sent_packets_total{instance="good"}', values: 0+6000x40 }
      - { series: 'mesh_quic_lost_packets_total{instance="good"}', values: 0+60x40 }
      - { series: 'mesh_quic_sent_packets_total{instance="idle"}', values: 0+20x40 }
      - { series: 'mesh_quic_lost_packets_total{instance="idle"}', values: 0+10x40 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 14m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 30m
        exp_samples:
          - labels: 'ALERTS{alertname="MeshPacketLoss", alertstate="firing", instance="bad", severity="warning"}'
            value: 1

  - name: a shard is full, and its neighbour is not
    interval: 1m
    input_series:
      - { series: 'mesh_shard_busy_seconds_total{instance="bad", shard="0"}', values: 0+59x40 }
      - { series: 'mesh_shard_busy_seconds_total{instance="bad", shard="1"}', values: 0+30x40 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 10m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="MeshShardBusy", alertstate="firing", instance="bad", shard="0", severity="warning"}'
            value: 1

  - name: connections approach their limits
    interval: 1m
    input_series:
      - { series: 'mesh_quic_connections{instance="bad"}', values: 19000x20 }
      - { series: 'mesh_quic_connections_max{instance="bad"}', values: 20000x20 }
      - { series: 'mesh_quic_connections{instance="good"}', values: 10000x20 }
      - { series: 'mesh_quic_connections_max{instance="good"}', values: 20000x20 }
      - { series: 'mesh_ingress_connections{instance="good", listen="10.0.0.1:8443"}', values: 4096x20 }
      - { series: 'mesh_ingress_connections_max{instance="good", listen="10.0.0.1:8443"}', values: 4096x20 }
      - { series: 'mesh_ingress_connections{instance="good", listen="127.0.0.1:8123"}', values: 3x20 }
      - { series: 'mesh_ingress_connections_max{instance="good", listen="127.0.0.1:8123"}', values: 4096x20 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 4m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 5m
        exp_samples:
          - labels: 'ALERTS{alertname="MeshConnectionsNearLimit", alertstate="firing", instance="bad", severity="warning"}'
            value: 1
          - labels: 'ALERTS{alertname="MeshConnectionsNearLimit", alertstate="firing", instance="good", listen="10.0.0.1:8443", severity="warning"}'
            value: 1

  - name: a node and an unrelated target run out of file descriptors
    interval: 1m
    input_series:
      - { series: 'process_open_fds{job="mesh-proxy", instance="bad"}', values: 1000x20 }
      - { series: 'process_max_fds{job="mesh-proxy", instance="bad"}', values: 1024x20 }
      - { series: 'process_open_fds{job="mesh-proxy", instance="good"}', values: 1000x20 }
      - { series: 'process_max_fds{job="mesh-proxy", instance="good"}', values: 65536x20 }
      - { series: 'process_open_fds{job="postgres", instance="other"}', values: 1000x20 }
      - { series: 'process_max_fds{job="postgres", instance="other"}', values: 1024x20 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 4m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 5m
        exp_samples:
          - labels: 'ALERTS{alertname="MeshFilesNearLimit", alertstate="firing", job="mesh-proxy", instance="bad", severity="warning"}'
            value: 1

  - name: a list of denied identities is rejected, and problems of other kinds last
    interval: 1m
    input_series:
      - { series: 'mesh_problems{instance="bad", kind="deny_list"}', values: 0 1x40 }
      - { series: 'mesh_problems{instance="bad", kind="agent_certificates"}', values: 0 3x40 }
      - { series: 'mesh_problems{instance="bad", kind="peers"}', values: 1x41 }
      - { series: 'mesh_problems{instance="good", kind="generation"}', values: 0 1x20 0x20 }
      - { series: 'mesh_problems{instance="good", kind="deny_list"}', values: 0x41 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 1m, exp_samples: [] }
      - expr: ALERTS{alertstate="firing"}
        eval_time: 2m
        exp_samples:
          - labels: 'ALERTS{alertname="MeshDenyListRejected", alertstate="firing", instance="bad", kind="deny_list", severity="critical"}'
            value: 1
      - expr: ALERTS{alertstate="firing"}
        eval_time: 35m
        exp_samples:
          - labels: 'ALERTS{alertname="MeshDenyListRejected", alertstate="firing", instance="bad", kind="deny_list", severity="critical"}'
            value: 1
          - labels: 'ALERTS{alertname="MeshProblem", alertstate="firing", instance="bad", kind="agent_certificates", severity="warning"}'
            value: 1

  - name: agents report problems
    interval: 1m
    input_series:
      - { series: 'mesh_proxy_agent_problems{job="mesh-proxy", instance="p1", kind="config"}', values: 0 2x30 0x60 }
      - { series: 'mesh_proxy_agent_problems{job="mesh-proxy", instance="p2", kind="config"}', values: 0 1x30 0x60 }
      - { series: 'mesh_proxy_agent_problems{job="mesh-proxy", instance="p1", kind="restart_pending"}', values: 0 1x10 0x80 }
      - { series: 'mesh_proxy_agent_problems{job="mesh-proxy", instance="p1", kind="signer_unreachable"}', values: 0 1x90 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 10m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="MeshAgentProblems", alertstate="firing", job="mesh-proxy", kind="config", severity="warning"}'
            value: 1
      - expr: ALERTS
        eval_time: 80m
        exp_samples:
          - labels: 'ALERTS{alertname="MeshAgentProblems", alertstate="firing", job="mesh-proxy", kind="signer_unreachable", severity="warning"}'
            value: 1

  - name: the deny lists of proxies differ
    interval: 1m
    input_series:
      - { series: 'mesh_problems{instance="bad", kind="deny_lists_differ"}', values: 0 1x40 }
      - { series: 'mesh_problems{instance="good", kind="deny_lists_differ"}', values: 0 1 1 0x38 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 2m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 3m
        exp_samples:
          - labels: 'ALERTS{alertname="MeshDenyListsDiffer", alertstate="firing", instance="bad", kind="deny_lists_differ", severity="critical"}'
            value: 1

  - name: access differs between proxies
    interval: 1m
    input_series:
      - { series: 'mesh_problems{instance="bad", kind="access_differs"}', values: 0 1x40 }
      - { series: 'mesh_problems{instance="good", kind="access_differs"}', values: 0 1 1 0x38 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 2m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 3m
        exp_samples:
          - labels: 'ALERTS{alertname="MeshAccessDiffers", alertstate="firing", instance="bad", kind="access_differs", severity="critical"}'
            value: 1

  - name: the shared config is not in step
    interval: 1m
    input_series:
      - { series: 'mesh_problems{instance="bad", kind="shared_config"}', values: 0 1x40 }
      - { series: 'mesh_problems{instance="good", kind="shared_config"}', values: 0 1 1 0x38 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 2m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 3m
        exp_samples:
          - labels: 'ALERTS{alertname="MeshSharedConfig", alertstate="firing", instance="bad", kind="shared_config", severity="critical"}'
            value: 1

  - name: the signer is missing
    interval: 1m
    input_series:
      - { series: 'mesh_problems{instance="bad", kind="signer_missing"}', values: 0 1x40 }
      - { series: 'mesh_problems{instance="good", kind="signer_missing"}', values: 0 1 1 0x38 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 2m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 3m
        exp_samples:
          - labels: 'ALERTS{alertname="MeshSignerMissing", alertstate="firing", instance="bad", kind="signer_missing", severity="warning"}'
            value: 1

  - name: denials are not saved
    interval: 1m
    input_series:
      - { series: 'mesh_problems{instance="bad", kind="denials_unsaved"}', values: 0 1x40 }
      - { series: 'mesh_problems{instance="good", kind="denials_unsaved"}', values: 0 1 1 0x38 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 2m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 3m
        exp_samples:
          - labels: 'ALERTS{alertname="MeshDenialsUnsaved", alertstate="firing", instance="bad", kind="denials_unsaved", severity="critical"}'
            value: 1

  # Time begins at 0: certificates that have 14 days and 2 days left after 2 h, and one of 90 days.
  - name: certificates expire
    interval: 1h
    input_series:
      - { series: 'mesh_cert_expiry_timestamp_seconds{instance="bad", certificate="node"}', values: 1216800x60 }
      - { series: 'mesh_cert_expiry_timestamp_seconds{instance="bad", certificate="ingress:10.0.0.1:8443"}', values: 180000x60 }
      - { series: 'mesh_cert_expiry_timestamp_seconds{instance="good", certificate="node"}', values: 7776000x60 }
    promql_expr_test:
      - expr: ALERTS
        eval_time: 1h
        exp_samples:
          - labels: 'ALERTS{alertname="MeshCertificateExpiresSoon", alertstate="firing", instance="bad", certificate="ingress:10.0.0.1:8443", severity="warning"}'
            value: 1
      - expr: ALERTS
        eval_time: 3h
        exp_samples:
          - labels: 'ALERTS{alertname="MeshCertificateExpiresSoon", alertstate="firing", instance="bad", certificate="node", severity="warning"}'
            value: 1
          - labels: 'ALERTS{alertname="MeshCertificateExpiresSoon", alertstate="firing", instance="bad", certificate="ingress:10.0.0.1:8443", severity="warning"}'
            value: 1
          - labels: 'ALERTS{alertname="MeshCertificateExpires", alertstate="firing", instance="bad", certificate="ingress:10.0.0.1:8443", severity="critical"}'
            value: 1

  # Certificates of one day and of 30 days, with a quarter left after 2 h and 4 h, and one of 90 days with 20 left.
  - name: short-lived certificates expire
    interval: 1h
    input_series:
      - { series: 'mesh_cert_not_before_timestamp_seconds{instance="day", certificate="node"}', values: -57600x30 }
      - { series: 'mesh_cert_expiry_timestamp_seconds{instance="day", certificate="node"}', values: 28800x30 }
      - { series: 'mesh_cert_not_before_timestamp_seconds{instance="month", certificate="node"}', values: -1929600x30 }
      - { series: 'mesh_cert_expiry_timestamp_seconds{instance="month", certificate="node"}', values: 662400x30 }
      - { series: 'mesh_cert_not_before_timestamp_seconds{instance="good", certificate="node"}', values: -6048000x30 }
      - { series: 'mesh_cert_expiry_timestamp_seconds{instance="good", certificate="node"}', values: 1728000x30 }
    promql_expr_test:
      - expr: ALERTS
        eval_time: 1h
        exp_samples: []
      - expr: ALERTS
        eval_time: 3h
        exp_samples:
          - labels: 'ALERTS{alertname="MeshCertificateExpiresSoon", alertstate="firing", instance="day", certificate="node", severity="warning"}'
            value: 1
          - labels: 'ALERTS{alertname="MeshCertificateExpires", alertstate="firing", instance="day", certificate="node", severity="critical"}'
            value: 1
      - expr: ALERTS
        eval_time: 5h
        exp_samples:
          - labels: 'ALERTS{alertname="MeshCertificateExpiresSoon", alertstate="firing", instance="day", certificate="node", severity="warning"}'
            value: 1
          - labels: 'ALERTS{alertname="MeshCertificateExpires", alertstate="firing", instance="day", certificate="node", severity="critical"}'
            value: 1
          - labels: 'ALERTS{alertname="MeshCertificateExpiresSoon", alertstate="firing", instance="month", certificate="node", severity="warning"}'
            value: 1

  - name: a certificate is refused repeatedly, and port scans are ignored
    interval: 1m
    input_series:
      - { series: 'mesh_proxy_handshakes_refused_total{instance="bad", reason="expired"}', values: 0+2x40 }
      - { series: 'mesh_proxy_handshakes_refused_total{instance="good", reason="expired"}', values: 0x5 1x34 }
      - { series: 'mesh_proxy_handshakes_refused_total{instance="good", reason="wrong_protocol"}', values: 0+100x40 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 5m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="MeshCertificatesRefused", alertstate="firing", instance="bad", reason="expired", severity="warning"}'
            value: 1

  - name: more than a fifth of the connections of a job use WebSocket
    interval: 1m
    input_series:
      - { series: 'mesh_transport_connections{job="bad", instance="p1", transport="udp"}', values: 79x70 }
      - { series: 'mesh_transport_connections{job="bad", instance="p1", transport="websocket"}', values: 21x70 }
      - { series: 'mesh_transport_connections{job="good", instance="p2", transport="udp"}', values: 80x70 }
      - { series: 'mesh_transport_connections{job="good", instance="p3", transport="websocket"}', values: 20x70 }
      - { series: 'mesh_transport_connections{job="idle", instance="p4", transport="websocket"}', values: 0x70 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 59m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 61m
        exp_samples:
          - labels: 'ALERTS{alertname="MeshAgentsOnWebSocket", alertstate="firing", job="bad", severity="info"}'
            value: 1
