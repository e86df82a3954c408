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

  - name: one target that is scraped every 15 seconds never answers
    interval: 1m
    input_series:
      - { series: 'mesh_dials_total{instance="bad", path="local", result="ok"}', values: 0+10x20 }
      - { series: 'mesh_dials_total{instance="bad", path="local", result="timeout"}', values: 0+4x20 }
    promql_expr_test:
      - expr: ALERTS
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="MeshDialTimeouts", alertstate="firing", instance="bad", severity="warning"}'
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

  - name: a kind of problem of a later version has an alert
    interval: 1m
    input_series:
      - { series: 'mesh_problems{instance="bad", kind="later"}', values: 0 1x40 }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 35m
        exp_samples:
          - labels: 'ALERTS{alertname="MeshProblem", alertstate="firing", instance="bad", kind="later", severity="warning"}'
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
          - labels: 'ALERTS{alertname="MeshCertificateExpires", alertstate="firing", instance="bad", certificate="ingress:10.0.0.1:8443", severity="critical"}'
            value: 1

  # A certificate of one day that ends after 8 h, also from ACME; one of 30 days with a quarter left after 4 h; and one of
  # 90 days with 20 left.
  - name: short-lived certificates expire
    interval: 1h
    input_series:
      - { series: 'mesh_cert_not_before_timestamp_seconds{instance="day", certificate="node"}', values: -57600x30 }
      - { series: 'mesh_cert_expiry_timestamp_seconds{instance="day", certificate="node"}', values: 28800x30 }
      - { series: 'mesh_cert_not_before_timestamp_seconds{instance="day", certificate="acme:shop"}', values: -57600x30 }
      - { series: 'mesh_cert_expiry_timestamp_seconds{instance="day", certificate="acme:shop"}', values: 28800x30 }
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
          - labels: 'ALERTS{alertname="MeshCertificateExpires", alertstate="firing", instance="day", certificate="acme:shop", severity="critical"}'
            value: 1
      - expr: ALERTS
        eval_time: 5h
        exp_samples:
          - labels: 'ALERTS{alertname="MeshCertificateExpires", alertstate="firing", instance="day", certificate="acme:shop", severity="critical"}'
            value: 1
          - labels: 'ALERTS{alertname="MeshCertificateExpiresSoon", alertstate="firing", instance="month", certificate="node", severity="warning"}'
            value: 1

  # Two certificates of one day end after 90 minutes. One is renewed at 95% of its life.
  - name: a certificate of one day pages only in its last hour
    interval: 1m
    input_series:
      - { series: 'mesh_cert_not_before_timestamp_seconds{instance="good", certificate="node"}', values: -81000x17 1080x20 }
      - { series: 'mesh_cert_expiry_timestamp_seconds{instance="good", certificate="node"}', values: 5400x17 87480x20 }
      - { series: 'mesh_cert_not_before_timestamp_seconds{instance="bad", certificate="node"}', values: -81000x40 }
      - { series: 'mesh_cert_expiry_timestamp_seconds{instance="bad", certificate="node"}', values: 5400x40 }
    promql_expr_test:
      - { expr: 'max_over_time(ALERTS[1h])', eval_time: 29m, exp_samples: [] }
      - expr: ALERTS
        eval_time: 33m
        exp_samples:
          - labels: 'ALERTS{alertname="MeshCertificateExpires", alertstate="firing", instance="bad", certificate="node", severity="critical"}'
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

  # Incidents. Each begins after 10 minutes. The query `now` lists the firing alerts, and `ever` all that have fired so
  # far, so that a silenced alert may not fire before or after the one that reports the incident.
  - name: one of two proxies dies, and its peer and the agents miss it
    interval: 1m
    input_series:
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p1:7481", role="proxy", cluster="a", name="p1"}', values: 1x60 }
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p2:7481", role="proxy", cluster="a", name="p2"}', values: 1x9 stale }
      - { series: 'up{job="mesh-proxy", instance="p2:7481"}', values: 1x9 0x50 }
      - { series: 'mesh_proxy_connected_peers{job="mesh-proxy", instance="p1:7481"}', values: 1x9 0x50 }
      - { series: 'mesh_proxy_desired_peers{job="mesh-proxy", instance="p1:7481"}', values: 1x60 }
      - { series: 'mesh_problems{job="mesh-proxy", instance="p1:7481", kind="shared_config"}', values: 0x9 1x50 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a1:7481", role="agent", cluster="a", name="a1"}', values: 1x60 }
      - { series: 'mesh_agent_connections{job="mesh-agent", instance="a1:7481"}', values: 2x9 1x50 }
      - { series: 'mesh_agent_connected_proxies{job="mesh-agent", instance="a1:7481"}', values: 2x9 1x50 }
      - { series: 'mesh_agent_desired_proxies{job="mesh-agent", instance="a1:7481"}', values: 2x60 }
    promql_expr_test:
      - expr: &ever group without (alertstate, job, severity) (max_over_time(ALERTS{alertstate="firing"}[1d]))
        eval_time: 38m
        exp_samples:
          - { labels: '{alertname="MeshNodeDown", instance="p2:7481"}', value: 1 }
      - expr: &now group without (alertstate, job, severity) (ALERTS{alertstate="firing"})
        eval_time: 50m
        exp_samples:
          - { labels: '{alertname="MeshNodeDown", instance="p2:7481"}', value: 1 }
          - { labels: '{alertname="MeshProblem", instance="p1:7481", kind="shared_config"}', value: 1 }

  - name: a dead proxy explains neither a partition of the others, nor an earlier problem, nor a second missing connection
    interval: 1m
    input_series:
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p1:7481", role="proxy", cluster="a", name="p1"}', values: 1x60 }
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p2:7481", role="proxy", cluster="a", name="p2"}', values: 1x9 stale }
      - { series: 'up{job="mesh-proxy", instance="p2:7481"}', values: 1x9 0x50 }
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p3:7481", role="proxy", cluster="a", name="p3"}', values: 1x60 }
      - { series: 'mesh_proxy_connected_peers{job="mesh-proxy", instance="p1:7481"}', values: 2x9 0x50 }
      - { series: 'mesh_proxy_desired_peers{job="mesh-proxy", instance="p1:7481"}', values: 1x60 }
      - { series: 'mesh_proxy_connected_peers{job="mesh-proxy", instance="p3:7481"}', values: 2x9 0x50 }
      - { series: 'mesh_proxy_desired_peers{job="mesh-proxy", instance="p3:7481"}', values: 1x60 }
      - { series: 'mesh_problems{job="mesh-proxy", instance="p1:7481", kind="shared_config"}', values: 1x60 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a1:7481", role="agent", cluster="a", name="a1"}', values: 1x60 }
      - { series: 'mesh_agent_connections{job="mesh-agent", instance="a1:7481"}', values: 3x9 1x50 }
      - { series: 'mesh_agent_connected_proxies{job="mesh-agent", instance="a1:7481"}', values: 3x9 1x50 }
      - { series: 'mesh_agent_desired_proxies{job="mesh-agent", instance="a1:7481"}', values: 3x60 }
    promql_expr_test:
      - expr: *now
        eval_time: 50m
        exp_samples:
          - { labels: '{alertname="MeshNodeDown", instance="p2:7481"}', value: 1 }
          - { labels: '{alertname="MeshProxyWithoutPeers", instance="p1:7481"}', value: 1 }
          - { labels: '{alertname="MeshProxyWithoutPeers", instance="p3:7481"}', value: 1 }
          - { labels: '{alertname="MeshSharedConfig", instance="p1:7481", kind="shared_config"}', value: 1 }
          - { labels: '{alertname="MeshAgentBelowDesired", instance="a1:7481"}', value: 1 }

  - name: a dead proxy silences nothing in another cluster or namespace
    interval: 1m
    input_series:
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p1:7481", role="proxy", cluster="a", name="p1"}', values: 1x9 stale }
      - { series: 'up{job="mesh-proxy", instance="p1:7481"}', values: 1x9 0x50 }
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p2:7481", role="proxy", cluster="b", name="p2"}', values: 1x60 }
      - { series: 'mesh_proxy_connected_peers{job="mesh-proxy", instance="p2:7481"}', values: 1x9 0x50 }
      - { series: 'mesh_proxy_desired_peers{job="mesh-proxy", instance="p2:7481"}', values: 1x60 }
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p3:7481", role="proxy", cluster="a", name="p3", namespace="other"}', values: 1x60 }
      - { series: 'mesh_proxy_connected_peers{job="mesh-proxy", instance="p3:7481", namespace="other"}', values: 1x9 0x50 }
      - { series: 'mesh_proxy_desired_peers{job="mesh-proxy", instance="p3:7481", namespace="other"}', values: 1x60 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a1:7481", role="agent", cluster="b", name="a1"}', values: 1x60 }
      - { series: 'mesh_agent_connections{job="mesh-agent", instance="a1:7481"}', values: 1x9 0x50 }
      - { series: 'mesh_agent_connected_proxies{job="mesh-agent", instance="a1:7481"}', values: 1x9 0x50 }
      - { series: 'mesh_agent_desired_proxies{job="mesh-agent", instance="a1:7481"}', values: 1x60 }
    promql_expr_test:
      - expr: *now
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="MeshNodeDown", instance="p1:7481"}', value: 1 }
          - { labels: '{alertname="MeshProxyWithoutPeers", instance="p2:7481"}', value: 1 }
          - { labels: '{alertname="MeshProxyWithoutPeers", instance="p3:7481", namespace="other"}', value: 1 }
          - { labels: '{alertname="MeshAgentDisconnected", instance="a1:7481"}', value: 1 }

  - name: the only proxy dies
    interval: 1m
    input_series:
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p1:7481", role="proxy", cluster="a", name="p1"}', values: 1x9 stale }
      - { series: 'up{job="mesh-proxy", instance="p1:7481"}', values: 1x9 0x50 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a1:7481", role="agent", cluster="a", name="a1"}', values: 1x60 }
      - { series: 'mesh_agent_connections{job="mesh-agent", instance="a1:7481"}', values: 1x9 0x50 }
      - { series: 'mesh_agent_connected_proxies{job="mesh-agent", instance="a1:7481"}', values: 1x9 0x50 }
      - { series: 'mesh_agent_desired_proxies{job="mesh-agent", instance="a1:7481"}', values: 1x60 }
    promql_expr_test:
      - expr: *ever
        eval_time: 1h
        exp_samples:
          - { labels: '{alertname="MeshNodeDown", instance="p1:7481"}', value: 1 }

  - name: the only proxy keeps crashing, and misses an expected agent whenever it runs
    interval: 1m
    input_series:
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p1:7481", role="proxy", cluster="a", name="p1"}', values: 1 stale _ _ 1 stale _ _ 1 stale _ _ 1 stale _ _ 1 stale _ _ 1 }
      - { series: 'up{job="mesh-proxy", instance="p1:7481"}', values: 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 }
      - { series: 'mesh_proxy_agents_missing{job="mesh-proxy", instance="p1:7481"}', values: 0 stale _ _ 1 stale _ _ 1 stale _ _ 1 stale _ _ 1 stale _ _ 1 }
      - { series: 'mesh_proxy_expected_agent_missing{job="mesh-proxy", instance="p1:7481", agent="a1"}', values: _ stale _ _ 1 stale _ _ 1 stale _ _ 1 stale _ _ 1 stale _ _ 1 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a1:7481", role="agent", cluster="a", name="a1"}', values: 1x20 }
      - { series: 'mesh_agent_connections{job="mesh-agent", instance="a1:7481"}', values: 1 0x19 }
    promql_expr_test:
      - expr: *ever
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="MeshAgentDisconnected", instance="a1:7481"}', value: 1 }

  - name: the source of the shared config keeps crashing
    interval: 1m
    input_series:
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p1:7481", role="proxy", cluster="a", name="p1"}', values: 1 stale _ _ 1 stale _ _ 1 stale _ _ 1 stale _ _ 1 stale _ _ 1 }
      - { series: 'up{job="mesh-proxy", instance="p1:7481"}', values: 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 }
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p2:7481", role="proxy", cluster="a", name="p2"}', values: 1x20 }
      - { series: 'mesh_problems{job="mesh-proxy", instance="p2:7481", kind="shared_config"}', values: 0 1x19 }
    promql_expr_test:
      - expr: *ever
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="MeshSharedConfig", instance="p2:7481", kind="shared_config"}', value: 1 }

  - name: the only proxy is not scraped, and one of its agents is cut off
    interval: 1m
    input_series:
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p1:7481", role="proxy", cluster="a", name="p1"}', values: 1x9 stale }
      - { series: 'up{job="mesh-proxy", instance="p1:7481"}', values: 1x9 0x50 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a1:7481", role="agent", cluster="a", name="a1"}', values: 1x60 }
      - { series: 'mesh_agent_connections{job="mesh-agent", instance="a1:7481"}', values: 1x9 0x50 }
      - { series: 'mesh_agent_connected_proxies{job="mesh-agent", instance="a1:7481"}', values: 1x9 0x50 }
      - { series: 'mesh_agent_desired_proxies{job="mesh-agent", instance="a1:7481"}', values: 1x60 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a2:7481", role="agent", cluster="a", name="a2"}', values: 1x60 }
      - { series: 'mesh_agent_connections{job="mesh-agent", instance="a2:7481"}', values: 1x60 }
      - { series: 'mesh_agent_connected_proxies{job="mesh-agent", instance="a2:7481"}', values: 1x60 }
      - { series: 'mesh_agent_desired_proxies{job="mesh-agent", instance="a2:7481"}', values: 1x60 }
    promql_expr_test:
      - expr: *ever
        eval_time: 1h
        exp_samples:
          - { labels: '{alertname="MeshNodeDown", instance="p1:7481"}', value: 1 }
          - { labels: '{alertname="MeshAgentDisconnected", instance="a1:7481"}', value: 1 }

  - name: a proxy is cut off, and misses the agents of the others
    interval: 1m
    input_series:
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p1:7481", role="proxy", cluster="a", name="p1"}', values: 1x60 }
      - { series: 'mesh_proxy_connected_peers{job="mesh-proxy", instance="p1:7481"}', values: 2x9 0x50 }
      - { series: 'mesh_proxy_desired_peers{job="mesh-proxy", instance="p1:7481"}', values: 1x60 }
      - { series: 'mesh_proxy_agents_missing{job="mesh-proxy", instance="p1:7481"}', values: 0x10 1x49 }
      - { series: 'mesh_proxy_expected_agent_missing{job="mesh-proxy", instance="p1:7481", agent="a1"}', values: _x11 1x49 }
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p2:7481", role="proxy", cluster="a", name="p2"}', values: 1x60 }
      - { series: 'mesh_proxy_connected_peers{job="mesh-proxy", instance="p2:7481"}', values: 2x9 1x50 }
      - { series: 'mesh_proxy_desired_peers{job="mesh-proxy", instance="p2:7481"}', values: 1x60 }
      - { series: 'mesh_proxy_agents_missing{job="mesh-proxy", instance="p2:7481"}', values: 0x60 }
    promql_expr_test:
      - expr: *ever
        eval_time: 1h
        exp_samples:
          - { labels: '{alertname="MeshProxyWithoutPeers", instance="p1:7481"}', value: 1 }

  - name: a node keeps its name while it is down for hours, and one that was never scraped has its address
    interval: 1m
    input_series:
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p1:7481", role="proxy", cluster="a", name="p1"}', values: 1x9 stale }
      - { series: 'up{job="mesh-proxy", instance="p1:7481"}', values: 1x9 0x290 }
      - { series: 'up{job="mesh-agent", instance="a1:7481"}', values: 0x300 }
    promql_expr_test:
      - expr: *ever
        eval_time: 5h
        exp_samples:
          - { labels: '{alertname="MeshNodeDown", instance="p1:7481"}', value: 1 }
          - { labels: '{alertname="MeshNodeDown", instance="a1:7481"}', value: 1 }
    alert_rule_test:
      - alertname: MeshNodeDown
        eval_time: 5h
        exp_alerts:
          - exp_labels: { job: mesh-proxy, instance: 'p1:7481', severity: critical }
            exp_annotations:
              summary: The node p1 (p1:7481) does not answer Prometheus.
              description: The process or its host is down, or its metrics listener is unreachable.
              remedy: Check whether it runs; docs/ALERTS.md#meshnodedown
              runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshnodedown
          - exp_labels: { job: mesh-agent, instance: 'a1:7481', severity: critical }
            exp_annotations:
              summary: The node a1:7481 does not answer Prometheus.
              description: The process or its host is down, or its metrics listener is unreachable.
              remedy: Check whether it runs; docs/ALERTS.md#meshnodedown
              runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshnodedown

  - name: the service behind a port stops, and has no users after its repair
    interval: 1m
    input_series:
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p1:7481", role="proxy", cluster="a", name="p1"}', values: 1x60 }
      - { series: 'mesh_port_agents{job="mesh-proxy", instance="p1:7481", listen="0.0.0.0:5432", state="healthy"}', values: 1x9 0x19 1x30 }
      - { series: 'mesh_port_agents{job="mesh-proxy", instance="p1:7481", listen="0.0.0.0:5432", state="unhealthy"}', values: 0x9 1x19 0x30 }
      - { series: 'mesh_port_failing_seconds{job="mesh-proxy", instance="p1:7481", listen="0.0.0.0:5432"}', values: _x10 0+60x19 1140x30 }
      - { series: 'mesh_proxy_health_checks_failing{job="mesh-proxy", instance="p1:7481"}', values: 0x9 1x19 0x30 }
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p2:7481", role="proxy", cluster="a", name="p2"}', values: 1x60 }
      - { series: 'mesh_proxy_health_checks_failing{job="mesh-proxy", instance="p2:7481"}', values: 0x9 1x19 0x30 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a1:7481", role="agent", cluster="a", name="a1"}', values: 1x60 }
      - { series: 'mesh_agent_connections{job="mesh-agent", instance="a1:7481"}', values: 2x60 }
      - { series: 'mesh_agent_health_check_failing{job="mesh-agent", instance="a1:7481", service="app"}', values: 0x9 1x19 0x30 }
    promql_expr_test:
      - expr: *ever
        eval_time: 1h
        exp_samples:
          - { labels: '{alertname="MeshPortUnavailable", listen="0.0.0.0:5432"}', value: 1 }
          - { labels: '{alertname="MeshHealthCheckFailing", instance="a1:7481", service="app"}', value: 1 }
      - expr: *now
        eval_time: 35m
        exp_samples: []

  - name: the service behind a site stops, and has no users after its repair
    interval: 1m
    input_series:
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p1:7481", role="proxy", cluster="a", name="p1"}', values: 1x60 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p1:7481", site="shop/", state="healthy"}', values: 1x9 0x19 1x30 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p1:7481", site="shop/", state="unhealthy"}', values: 0x9 1x19 0x30 }
      - { series: 'mesh_site_failing_seconds{job="mesh-proxy", instance="p1:7481", site="shop/"}', values: _x10 0+60x19 1140x30 }
      - { series: 'mesh_proxy_health_checks_failing{job="mesh-proxy", instance="p1:7481"}', values: 0x9 1x19 0x30 }
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p2:7481", role="proxy", cluster="a", name="p2"}', values: 1x60 }
      - { series: 'mesh_proxy_health_checks_failing{job="mesh-proxy", instance="p2:7481"}', values: 0x9 1x19 0x30 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a1:7481", role="agent", cluster="a", name="a1"}', values: 1x60 }
      - { series: 'mesh_agent_connections{job="mesh-agent", instance="a1:7481"}', values: 2x60 }
      - { series: 'mesh_agent_health_check_failing{job="mesh-agent", instance="a1:7481", service="app"}', values: 0x9 1x19 0x30 }
    promql_expr_test:
      - expr: *ever
        eval_time: 1h
        exp_samples:
          - { labels: '{alertname="MeshSiteUnavailable", site="shop/"}', value: 1 }
          - { labels: '{alertname="MeshHealthCheckFailing", instance="a1:7481", service="app"}', value: 1 }
      - expr: *now
        eval_time: 35m
        exp_samples: []

  - name: a site passes its check again but keeps failing, and a service of an agent that is not scraped fails too
    interval: 1m
    input_series:
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p1:7481", role="proxy", cluster="a", name="p1"}', values: 1x60 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p1:7481", site="shop/", state="healthy"}', values: 1x9 0x19 1x30 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p1:7481", site="shop/", state="unhealthy"}', values: 0x9 1x19 0x30 }
      - { series: 'mesh_site_failing_seconds{job="mesh-proxy", instance="p1:7481", site="shop/"}', values: _x10 0+60x50 }
      - { series: 'mesh_proxy_health_checks_failing{job="mesh-proxy", instance="p1:7481"}', values: 0x9 2x19 0x30 }
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p2:7481", role="proxy", cluster="a", name="p2"}', values: 1x60 }
      - { series: 'mesh_proxy_health_checks_failing{job="mesh-proxy", instance="p2:7481"}', values: 0x9 1x19 0x30 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a1:7481", role="agent", cluster="a", name="a1"}', values: 1x60 }
      - { series: 'mesh_agent_connections{job="mesh-agent", instance="a1:7481"}', values: 2x60 }
      - { series: 'mesh_agent_health_check_failing{job="mesh-agent", instance="a1:7481", service="app"}', values: 0x9 1x19 0x30 }
    promql_expr_test:
      - expr: *ever
        eval_time: 33m
        exp_samples:
          - { labels: '{alertname="MeshSiteUnavailable", site="shop/"}', value: 1 }
          - { labels: '{alertname="MeshHealthCheckFailing", instance="a1:7481", service="app"}', value: 1 }
          - { labels: '{alertname="MeshHealthCheckFailing"}', value: 1 }
      - expr: *now
        eval_time: 36m
        exp_samples:
          - { labels: '{alertname="MeshSiteFailing", site="shop/"}', value: 1 }

  - name: a health check flaps too fast for its alert, while requests fail
    interval: 1m
    input_series:
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p1:7481", site="shop/", state="healthy"}', values: 1x9 0 1 0 1 0 1 0 1 0 1 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p1:7481", site="shop/", state="unhealthy"}', values: 0x9 1 0 1 0 1 0 1 0 1 0 }
      - { series: 'mesh_site_failing_seconds{job="mesh-proxy", instance="p1:7481", site="shop/"}', values: _x10 0+60x10 }
    promql_expr_test:
      - expr: *ever
        eval_time: 19m
        exp_samples:
          - { labels: '{alertname="MeshSiteFailing", site="shop/"}', value: 1 }

  - name: an expected agent dies, and another one is cut off
    interval: 1m
    input_series:
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p1:7481", role="proxy", cluster="a", name="p1"}', values: 1x60 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a1:7481", role="agent", cluster="a", name="a1"}', values: 1x9 stale }
      - { series: 'up{job="mesh-agent", instance="a1:7481"}', values: 1x9 0x50 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a2:7481", role="agent", cluster="a", name="a2"}', values: 1x60 }
      - { series: 'mesh_agent_connections{job="mesh-agent", instance="a2:7481"}', values: 1x9 0x50 }
      - { series: 'mesh_agent_connected_proxies{job="mesh-agent", instance="a2:7481"}', values: 1x9 0x50 }
      - { series: 'mesh_agent_desired_proxies{job="mesh-agent", instance="a2:7481"}', values: 1x60 }
      - { series: 'mesh_proxy_agents_missing{job="mesh-proxy", instance="p1:7481"}', values: 0x10 2x49 }
      - { series: 'mesh_proxy_expected_agent_missing{job="mesh-proxy", instance="p1:7481", agent="a1"}', values: _x11 1x49 }
      - { series: 'mesh_proxy_expected_agent_missing{job="mesh-proxy", instance="p1:7481", agent="a2"}', values: _x11 1x49 }
    promql_expr_test:
      - expr: *ever
        eval_time: 1h
        exp_samples:
          - { labels: '{alertname="MeshAgentsMissing"}', value: 1 }
          - { labels: '{alertname="MeshExpectedAgentMissing", agent="a1"}', value: 1 }
          - { labels: '{alertname="MeshExpectedAgentMissing", agent="a2"}', value: 1 }

  - name: a missing agent silences no other agent, and none of its name in another cluster or namespace
    interval: 1m
    input_series:
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p1:7481", role="proxy", cluster="a", name="p1"}', values: 1x60 }
      - { series: 'mesh_proxy_agents_missing{job="mesh-proxy", instance="p1:7481"}', values: 0x10 2x49 }
      - { series: 'mesh_proxy_expected_agent_missing{job="mesh-proxy", instance="p1:7481", agent="a1"}', values: _x11 1x49 }
      - { series: 'mesh_proxy_expected_agent_missing{job="mesh-proxy", instance="p1:7481", agent="a2"}', values: _x11 1x49 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a1:7481", role="agent", cluster="b", name="a1"}', values: 1x9 stale }
      - { series: 'up{job="mesh-agent", instance="a1:7481"}', values: 1x9 0x50 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a2:7481", role="agent", cluster="a", name="a2", namespace="other"}', values: 1x9 stale }
      - { series: 'up{job="mesh-agent", instance="a2:7481", namespace="other"}', values: 1x9 0x50 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a3:7481", role="agent", cluster="a", name="a3"}', values: 1x9 stale }
      - { series: 'up{job="mesh-agent", instance="a3:7481"}', values: 1x9 0x50 }
      - { series: 'up{job="mesh-agent", instance="a4:7481"}', values: 1x60 }
    promql_expr_test:
      - expr: *now
        eval_time: 1h
        exp_samples:
          - { labels: '{alertname="MeshAgentsMissing"}', value: 1 }
          - { labels: '{alertname="MeshExpectedAgentMissing", agent="a1"}', value: 1 }
          - { labels: '{alertname="MeshExpectedAgentMissing", agent="a2"}', value: 1 }
          - { labels: '{alertname="MeshNodeDown", instance="a1:7481"}', value: 1 }
          - { labels: '{alertname="MeshNodeDown", instance="a2:7481", namespace="other"}', value: 1 }
          - { labels: '{alertname="MeshNodeDown", instance="a3:7481"}', value: 1 }

  - name: more agents are missing than the proxies name
    interval: 1m
    input_series:
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p1:7481", role="proxy", cluster="a", name="p1"}', values: 1x60 }
      - { series: 'mesh_proxy_agents_missing{job="mesh-proxy", instance="p1:7481"}', values: 0x10 101x49 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a1:7481", role="agent", cluster="a", name="a1"}', values: 1x9 stale }
      - { series: 'up{job="mesh-agent", instance="a1:7481"}', values: 1x9 0x50 }
    promql_expr_test:
      - expr: *ever
        eval_time: 1h
        exp_samples:
          - { labels: '{alertname="MeshAgentsMissing"}', value: 1 }
          - { labels: '{alertname="MeshAgentOffline", instance="a1:7481", cluster="a", agent="a1"}', value: 1 }

  - name: the expected agent of a site dies
    interval: 1m
    input_series:
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p1:7481", role="proxy", cluster="a", name="p1"}', values: 1x60 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a1:7481", role="agent", cluster="a", name="a1"}', values: 1x9 stale }
      - { series: 'up{job="mesh-agent", instance="a1:7481"}', values: 1x9 0x50 }
      - { series: 'mesh_proxy_agents_missing{job="mesh-proxy", instance="p1:7481"}', values: 0x10 1x49 }
      - { series: 'mesh_proxy_expected_agent_missing{job="mesh-proxy", instance="p1:7481", agent="a1"}', values: _x11 1x49 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p1:7481", site="shop/", state="healthy"}', values: 1x9 0x50 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p1:7481", site="shop/", state="unhealthy"}', values: 0x9 1 0x49 }
    promql_expr_test:
      - expr: *ever
        eval_time: 1h
        exp_samples:
          - { labels: '{alertname="MeshSiteUnavailable", site="shop/"}', value: 1 }
          - { labels: '{alertname="MeshExpectedAgentMissing", agent="a1"}', value: 1 }

  - name: the expected agent of a port dies
    interval: 1m
    input_series:
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p1:7481", role="proxy", cluster="a", name="p1"}', values: 1x60 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a1:7481", role="agent", cluster="a", name="a1"}', values: 1x9 stale }
      - { series: 'up{job="mesh-agent", instance="a1:7481"}', values: 1x9 0x50 }
      - { series: 'mesh_proxy_agents_missing{job="mesh-proxy", instance="p1:7481"}', values: 0x10 1x49 }
      - { series: 'mesh_proxy_expected_agent_missing{job="mesh-proxy", instance="p1:7481", agent="a1"}', values: _x11 1x49 }
      - { series: 'mesh_port_agents{job="mesh-proxy", instance="p1:7481", listen="0.0.0.0:5432", state="healthy"}', values: 1x9 0x50 }
      - { series: 'mesh_port_agents{job="mesh-proxy", instance="p1:7481", listen="0.0.0.0:5432", state="unhealthy"}', values: 0x9 1 0x49 }
    promql_expr_test:
      - expr: *ever
        eval_time: 1h
        exp_samples:
          - { labels: '{alertname="MeshPortUnavailable", listen="0.0.0.0:5432"}', value: 1 }
          - { labels: '{alertname="MeshExpectedAgentMissing", agent="a1"}', value: 1 }

  - name: the agent of a site dies, and is not listed as expected
    interval: 1m
    input_series:
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p1:7481", role="proxy", cluster="a", name="p1"}', values: 1x60 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a1:7481", role="agent", cluster="a", name="a1"}', values: 1x9 stale }
      - { series: 'up{job="mesh-agent", instance="a1:7481"}', values: 1x9 0x50 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p1:7481", site="shop/", state="healthy"}', values: 1x9 0x50 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p1:7481", site="shop/", state="unhealthy"}', values: 0x9 1 0x49 }
    promql_expr_test:
      - expr: *ever
        eval_time: 1h
        exp_samples:
          - { labels: '{alertname="MeshSiteUnavailable", site="shop/"}', value: 1 }
          - { labels: '{alertname="MeshAgentOffline", instance="a1:7481", cluster="a", agent="a1"}', value: 1 }

  - name: another agent dies later than that of a site
    interval: 1m
    input_series:
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p1:7481", role="proxy", cluster="a", name="p1"}', values: 1x60 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p1:7481", site="shop/", state="healthy"}', values: 1x9 0x50 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p1:7481", site="shop/", state="unhealthy"}', values: 0x60 }
      - { series: 'mesh_proxy_agents_missing{job="mesh-proxy", instance="p1:7481"}', values: 0x9 1x9 2x40 }
      - { series: 'mesh_proxy_expected_agent_missing{job="mesh-proxy", instance="p1:7481", agent="a1"}', values: _x10 1x50 }
      - { series: 'mesh_proxy_expected_agent_missing{job="mesh-proxy", instance="p1:7481", agent="a2"}', values: _x20 1x40 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a3:7481", role="agent", cluster="a", name="a3"}', values: 1x19 stale }
      - { series: 'up{job="mesh-agent", instance="a3:7481"}', values: 1x19 0x40 }
    promql_expr_test:
      - expr: *ever
        eval_time: 24m
        exp_samples:
          - { labels: '{alertname="MeshSiteUnavailable", site="shop/"}', value: 1 }
          - { labels: '{alertname="MeshExpectedAgentMissing", agent="a1"}', value: 1 }
      - expr: *now
        eval_time: 1h
        exp_samples:
          - { labels: '{alertname="MeshSiteUnavailable", site="shop/"}', value: 1 }
          - { labels: '{alertname="MeshAgentsMissing"}', value: 1 }
          - { labels: '{alertname="MeshExpectedAgentMissing", agent="a1"}', value: 1 }
          - { labels: '{alertname="MeshExpectedAgentMissing", agent="a2"}', value: 1 }
          - { labels: '{alertname="MeshNodeDown", instance="a3:7481"}', value: 1 }

  - name: another agent has died earlier than that of a site
    interval: 1m
    input_series:
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p1:7481", role="proxy", cluster="a", name="p1"}', values: 1x60 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p1:7481", site="shop/", state="healthy"}', values: 1x19 0x40 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p1:7481", site="shop/", state="unhealthy"}', values: 0x60 }
      - { series: 'mesh_proxy_agents_missing{job="mesh-proxy", instance="p1:7481"}', values: 0x9 1x9 2x40 }
      - { series: 'mesh_proxy_expected_agent_missing{job="mesh-proxy", instance="p1:7481", agent="a1"}', values: _x20 1x40 }
      - { series: 'mesh_proxy_expected_agent_missing{job="mesh-proxy", instance="p1:7481", agent="a2"}', values: _x10 1x50 }
    promql_expr_test:
      - expr: *now
        eval_time: 1h
        exp_samples:
          - { labels: '{alertname="MeshSiteUnavailable", site="shop/"}', value: 1 }
          - { labels: '{alertname="MeshAgentsMissing"}', value: 1 }
          - { labels: '{alertname="MeshExpectedAgentMissing", agent="a1"}', value: 1 }
          - { labels: '{alertname="MeshExpectedAgentMissing", agent="a2"}', value: 1 }

  - name: an agent dies while the service of another one stops
    interval: 1m
    input_series:
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p1:7481", role="proxy", cluster="a", name="p1"}', values: 1x60 }
      - { series: 'mesh_proxy_agents_missing{job="mesh-proxy", instance="p1:7481"}', values: 0x10 1x49 }
      - { series: 'mesh_proxy_expected_agent_missing{job="mesh-proxy", instance="p1:7481", agent="a1"}', values: _x11 1x49 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p1:7481", site="shop/", state="healthy"}', values: 1x9 0x50 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p1:7481", site="shop/", state="unhealthy"}', values: 0x9 1x50 }
    promql_expr_test:
      - expr: *now
        eval_time: 1h
        exp_samples:
          - { labels: '{alertname="MeshSiteUnavailable", site="shop/"}', value: 1 }
          - { labels: '{alertname="MeshAgentsMissing"}', value: 1 }
          - { labels: '{alertname="MeshExpectedAgentMissing", agent="a1"}', value: 1 }

  - name: a site gets another agent, and the dead one stays missing
    interval: 1m
    input_series:
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p1:7481", role="proxy", cluster="a", name="p1"}', values: 1x60 }
      - { series: 'mesh_proxy_agents_missing{job="mesh-proxy", instance="p1:7481"}', values: 0x10 1x49 }
      - { series: 'mesh_proxy_expected_agent_missing{job="mesh-proxy", instance="p1:7481", agent="a1"}', values: _x11 1x49 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p1:7481", site="shop/", state="healthy"}', values: 1x9 0x19 1x30 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p1:7481", site="shop/", state="unhealthy"}', values: 0x60 }
    promql_expr_test:
      - expr: *ever
        eval_time: 35m
        exp_samples:
          - { labels: '{alertname="MeshSiteUnavailable", site="shop/"}', value: 1 }
          - { labels: '{alertname="MeshExpectedAgentMissing", agent="a1"}', value: 1 }
      - expr: *now
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="MeshAgentsMissing"}', value: 1 }
          - { labels: '{alertname="MeshExpectedAgentMissing", agent="a1"}', value: 1 }

  - name: an agent dies during a short outage, and an older outage continues
    interval: 1m
    input_series:
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p1:7481", role="proxy", cluster="a", name="p1"}', values: 1x30 }
      - { series: 'mesh_proxy_agents_missing{job="mesh-proxy", instance="p1:7481"}', values: 0x9 1x20 }
      - { series: 'mesh_proxy_expected_agent_missing{job="mesh-proxy", instance="p1:7481", agent="db"}', values: _x10 1x20 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p1:7481", site="retired/", state="healthy"}', values: 0x30 }
      - { series: 'mesh_site_agents{job="mesh-proxy", instance="p1:7481", site="shop/", state="healthy"}', values: 1x9 0x4 1x15 }
    promql_expr_test:
      - expr: *now
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="MeshSiteUnavailable", site="retired/"}', value: 1 }
          - { labels: '{alertname="MeshAgentsMissing"}', value: 1 }
          - { labels: '{alertname="MeshExpectedAgentMissing", agent="db"}', value: 1 }

  - name: the certificate of a scraped agent has five days left, which the proxies report first
    interval: 1m
    input_series:
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p1:7481", role="proxy", cluster="a", name="p1"}', values: 1x60 }
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p2:7481", role="proxy", cluster="a", name="p2"}', values: 1x60 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a1:7481", role="agent", cluster="a", name="a1"}', values: 1x60 }
      - { series: 'mesh_cert_expiry_timestamp_seconds{job="mesh-agent", instance="a1:7481", certificate="node"}', values: 7776000x9 432000x50 }
      - { series: 'mesh_proxy_agent_cert_expiry_timestamp_seconds{job="mesh-proxy", instance="p1:7481", agent="a1"}', values: _x9 432000x51 }
      - { series: 'mesh_proxy_agent_cert_expiry_timestamp_seconds{job="mesh-proxy", instance="p2:7481", agent="a1"}', values: _x9 432000x51 }
      - { series: 'mesh_problems{job="mesh-proxy", instance="p1:7481", kind="agent_certificates"}', values: 0x8 1x51 }
    promql_expr_test:
      - expr: *ever
        eval_time: 1h
        exp_samples:
          - { labels: '{alertname="MeshCertificateExpiresSoon", instance="a1:7481", certificate="node"}', value: 1 }

  - name: the certificate of a scraped agent has one day left, and the proxies see its renewal late
    interval: 1m
    input_series:
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p1:7481", role="proxy", cluster="a", name="p1"}', values: 1x60 }
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p2:7481", role="proxy", cluster="a", name="p2"}', values: 1x60 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a1:7481", role="agent", cluster="a", name="a1"}', values: 1x60 }
      - { series: 'mesh_cert_expiry_timestamp_seconds{job="mesh-agent", instance="a1:7481", certificate="node"}', values: 7776000x9 86400x19 7776000x30 }
      - { series: 'mesh_proxy_agent_cert_expiry_timestamp_seconds{job="mesh-proxy", instance="p1:7481", agent="a1"}', values: _x9 86400x25 stale }
      - { series: 'mesh_proxy_agent_cert_expiry_timestamp_seconds{job="mesh-proxy", instance="p2:7481", agent="a1"}', values: _x9 86400x25 stale }
    promql_expr_test:
      - expr: *ever
        eval_time: 1h
        exp_samples:
          - { labels: '{alertname="MeshCertificateExpires", instance="a1:7481", certificate="node"}', value: 1 }

  - name: only the proxies report certificates, and an expired agent tries to connect
    interval: 1m
    input_series:
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p1:7481", role="proxy", cluster="a", name="p1"}', values: 1x60 }
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p2:7481", role="proxy", cluster="a", name="p2"}', values: 1x60 }
      - { series: 'mesh_proxy_agent_cert_expiry_timestamp_seconds{job="mesh-proxy", instance="p1:7481", agent="a1"}', values: _x9 86400x51 }
      - { series: 'mesh_proxy_agent_cert_expiry_timestamp_seconds{job="mesh-proxy", instance="p2:7481", agent="a1"}', values: _x9 86400x51 }
      - { series: 'mesh_proxy_agent_cert_expiry_timestamp_seconds{job="mesh-proxy", instance="p1:7481", agent="a2"}', values: _x9 432000x51 }
      - { series: 'mesh_proxy_agent_cert_expiry_timestamp_seconds{job="mesh-proxy", instance="p2:7481", agent="a2"}', values: _x9 432000x51 }
      - { series: 'mesh_problems{job="mesh-proxy", instance="p1:7481", kind="agent_certificates"}', values: 0x8 2x51 }
    promql_expr_test:
      - expr: *ever
        eval_time: 1h
        exp_samples:
          - { labels: '{alertname="MeshCertificateExpires", agent="a1", certificate="node"}', value: 1 }
          - { labels: '{alertname="MeshCertificateExpiresSoon", agent="a2", certificate="node"}', value: 1 }
          - { labels: '{alertname="MeshProblem", instance="p1:7481", kind="agent_certificates"}', value: 1 }
    alert_rule_test:
      - alertname: MeshCertificateExpires
        eval_time: 1h
        exp_alerts:
          - exp_labels: { job: mesh-proxy, agent: a1, certificate: node, severity: critical }
            exp_annotations:
              summary: A certificate of a1 expires within two days, or has expired.
              description: After the certificate node has expired, new connections with it fail.
              remedy: Renew it and replace the files today; docs/ALERTS.md#meshcertificateexpires
              runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshcertificateexpires

  - name: the certificate of an expected agent that is not scraped expires, and its absence pages instead
    interval: 1m
    input_series:
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p1:7481", role="proxy", cluster="a", name="p1"}', values: 1x22 }
      - { series: 'mesh_proxy_agent_cert_expiry_timestamp_seconds{job="mesh-proxy", instance="p1:7481", agent="a1"}', values: 600x9 stale }
      - { series: 'mesh_proxy_agents_missing{job="mesh-proxy", instance="p1:7481"}', values: 0x9 1x12 }
      - { series: 'mesh_proxy_expected_agent_missing{job="mesh-proxy", instance="p1:7481", agent="a1"}', values: _x10 1x12 }
    promql_expr_test:
      - expr: *now
        eval_time: 9m
        exp_samples:
          - { labels: '{alertname="MeshCertificateExpires", agent="a1", certificate="node"}', value: 1 }
      - expr: *now
        eval_time: 22m
        exp_samples:
          - { labels: '{alertname="MeshAgentsMissing"}', value: 1 }
          - { labels: '{alertname="MeshExpectedAgentMissing", agent="a1"}', value: 1 }

  - name: all proxies reject a config
    interval: 1m
    input_series:
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p1:7481", role="proxy", cluster="a", name="p1"}', values: 1x60 }
      - { series: 'mesh_config_last_reload_successful{job="mesh-proxy", instance="p1:7481"}', values: 1x9 0x50 }
      - { series: 'mesh_problems{job="mesh-proxy", instance="p1:7481", kind="config"}', values: 0x9 1x50 }
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p2:7481", role="proxy", cluster="a", name="p2"}', values: 1x60 }
      - { series: 'mesh_config_last_reload_successful{job="mesh-proxy", instance="p2:7481"}', values: 1x9 0x50 }
      - { series: 'mesh_problems{job="mesh-proxy", instance="p2:7481", kind="config"}', values: 0x9 1x50 }
    promql_expr_test:
      - expr: *ever
        eval_time: 1h
        exp_samples:
          - { labels: '{alertname="MeshConfigReloadFailed", instance="p1:7481"}', value: 1 }
          - { labels: '{alertname="MeshConfigReloadFailed", instance="p2:7481"}', value: 1 }
    alert_rule_test:
      - alertname: MeshConfigReloadFailed
        eval_time: 1h
        exp_alerts:
          - exp_labels: { job: mesh-proxy, instance: 'p1:7481', severity: warning }
            exp_annotations:
              summary: p1 (p1:7481) has rejected its new config.
              description: It keeps the previous config, and would not start again.
              remedy: Run `mesh config check` on that host; docs/ALERTS.md#meshconfigreloadfailed
              runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshconfigreloadfailed
          - exp_labels: { job: mesh-proxy, instance: 'p2:7481', severity: warning }
            exp_annotations:
              summary: p2 (p2:7481) has rejected its new config.
              description: It keeps the previous config, and would not start again.
              remedy: Run `mesh config check` on that host; docs/ALERTS.md#meshconfigreloadfailed
              runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshconfigreloadfailed

  - name: UDP is blocked, and an agent moves to WebSocket
    interval: 1m
    input_series:
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p1:7481", role="proxy", cluster="a", name="p1"}', values: 1x90 }
      - { series: 'mesh_transport_connections{job="mesh-proxy", instance="p1:7481", transport="udp"}', values: 1x9 0x80 }
      - { series: 'mesh_transport_connections{job="mesh-proxy", instance="p1:7481", transport="websocket"}', values: 0x10 1x79 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a1:7481", role="agent", cluster="a", name="a1"}', values: 1x90 }
      - { series: 'mesh_agent_connections{job="mesh-agent", instance="a1:7481"}', values: 1x9 0 1x79 }
      - { series: 'mesh_agent_connected_proxies{job="mesh-agent", instance="a1:7481"}', values: 1x9 0 1x79 }
      - { series: 'mesh_agent_desired_proxies{job="mesh-agent", instance="a1:7481"}', values: 1x90 }
    promql_expr_test:
      - expr: *ever
        eval_time: 90m
        exp_samples:
          - { labels: '{alertname="MeshAgentsOnWebSocket"}', value: 1 }

  - name: one of 300 expected agents stays offline, and later a tenth of them
    interval: 1m
    input_series:
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p1:7481", role="proxy", cluster="a", name="p1"}', values: 1x60 }
      - { series: 'mesh_proxy_agents_expected{job="mesh-proxy", instance="p1:7481"}', values: 300x60 }
      - { series: 'mesh_proxy_agents_missing{job="mesh-proxy", instance="p1:7481"}', values: 0x4 1x24 29x14 30x15 }
      - { series: 'mesh_proxy_expected_agent_missing{job="mesh-proxy", instance="p1:7481", agent="a1"}', values: _x5 1x55 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a1", role="agent", cluster="a", name="a1"}', values: 1x4 stale }
      - { series: 'up{job="mesh-agent", instance="a1"}', values: 1x4 0x55 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a2", role="agent", cluster="a", name="a2"}', values: 1x44 stale }
      - { series: 'up{job="mesh-agent", instance="a2"}', values: 1x44 0x15 }
      - { series: 'mesh_proxy_expected_agent_missing{job="mesh-proxy", instance="p1:7481", agent="a2"}', values: _x45 1x15 }
      - { series: 'up{job="mesh-agent", instance="a3"}', values: 1x60 }
      - { series: 'up{job="mesh-agent", instance="a4"}', values: 1x60 }
      - { series: 'up{job="mesh-agent", instance="a5"}', values: 1x60 }
      - { series: 'up{job="mesh-agent", instance="a6"}', values: 1x60 }
      - { series: 'up{job="mesh-agent", instance="a7"}', values: 1x60 }
      - { series: 'up{job="mesh-agent", instance="a8"}', values: 1x60 }
      - { series: 'up{job="mesh-agent", instance="a9"}', values: 1x60 }
      - { series: 'up{job="mesh-agent", instance="a10"}', values: 1x60 }
      - { series: 'up{job="mesh-agent", instance="a11"}', values: 1x60 }
    promql_expr_test:
      - expr: *ever
        eval_time: 50m
        exp_samples:
          - { labels: '{alertname="MeshExpectedAgentMissing", agent="a1"}', value: 1 }
      - expr: *ever
        eval_time: 1h
        exp_samples:
          - { labels: '{alertname="MeshExpectedAgentMissing", agent="a1"}', value: 1 }
          - { labels: '{alertname="MeshExpectedAgentMissing", agent="a2"}', value: 1 }
          - { labels: '{alertname="MeshAgentsMissing"}', value: 1 }

  - name: one of ten expected agents is offline
    interval: 1m
    input_series:
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p1:7481", role="proxy", cluster="a", name="p1"}', values: 1x60 }
      - { series: 'mesh_proxy_agents_expected{job="mesh-proxy", instance="p1:7481"}', values: 10x15 }
      - { series: 'mesh_proxy_agents_missing{job="mesh-proxy", instance="p1:7481"}', values: 1x15 }
    promql_expr_test:
      - expr: *now
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="MeshAgentsMissing"}', value: 1 }

  - name: one of eleven scraped agents is cut off until its certificate ends, and later a second one is down
    interval: 1m
    input_series:
      - { series: 'mesh_node_info{job="mesh-agent", instance="a1", role="agent", cluster="a", name="a1"}', values: 1x50 }
      - { series: 'up{job="mesh-agent", instance="a1"}', values: 1x50 }
      - { series: 'mesh_agent_connections{job="mesh-agent", instance="a1"}', values: 1x4 0x45 }
      - { series: 'mesh_cert_expiry_timestamp_seconds{job="mesh-agent", instance="a1", certificate="node"}', values: 7776000x9 600x40 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a2", role="agent", cluster="a", name="a2"}', values: 1x39 stale }
      - { series: 'up{job="mesh-agent", instance="a2"}', values: 1x39 0x10 }
      - { series: 'up{job="mesh-agent", instance="a3"}', values: 1x50 }
      - { series: 'up{job="mesh-agent", instance="a4"}', values: 1x50 }
      - { series: 'up{job="mesh-agent", instance="a5"}', values: 1x50 }
      - { series: 'up{job="mesh-agent", instance="a6"}', values: 1x50 }
      - { series: 'up{job="mesh-agent", instance="a7"}', values: 1x50 }
      - { series: 'up{job="mesh-agent", instance="a8"}', values: 1x50 }
      - { series: 'up{job="mesh-agent", instance="a9"}', values: 1x50 }
      - { series: 'up{job="mesh-agent", instance="a10"}', values: 1x50 }
      - { series: 'up{job="mesh-agent", instance="a11"}', values: 1x50 }
    promql_expr_test:
      - expr: *ever
        eval_time: 39m
        exp_samples:
          - { labels: '{alertname="MeshAgentOffline", instance="a1", cluster="a", agent="a1"}', value: 1 }
      - expr: *now
        eval_time: 50m
        exp_samples:
          - { labels: '{alertname="MeshAgentDisconnected", instance="a1"}', value: 1 }
          - { labels: '{alertname="MeshCertificateExpires", instance="a1", certificate="node"}', value: 1 }
          - { labels: '{alertname="MeshNodeDown", instance="a2"}', value: 1 }

  - name: one of eleven discovered agents has never answered
    interval: 1m
    input_series:
      - { series: 'up{job="mesh-agent", instance="a1"}', values: 0x20 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a2", role="agent", cluster="a", name="a2"}', values: 1x20 }
      - { series: 'up{job="mesh-agent", instance="a2"}', values: 1x20 }
      - { series: 'up{job="mesh-agent", instance="a3"}', values: 1x20 }
      - { series: 'up{job="mesh-agent", instance="a4"}', values: 1x20 }
      - { series: 'up{job="mesh-agent", instance="a5"}', values: 1x20 }
      - { series: 'up{job="mesh-agent", instance="a6"}', values: 1x20 }
      - { series: 'up{job="mesh-agent", instance="a7"}', values: 1x20 }
      - { series: 'up{job="mesh-agent", instance="a8"}', values: 1x20 }
      - { series: 'up{job="mesh-agent", instance="a9"}', values: 1x20 }
      - { series: 'up{job="mesh-agent", instance="a10"}', values: 1x20 }
      - { series: 'up{job="mesh-agent", instance="a11"}', values: 1x20 }
    promql_expr_test:
      - expr: *ever
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="MeshAgentOffline", instance="a1", agent="a1"}', value: 1 }

  - name: a proxy is down in a job with many agents
    interval: 1m
    input_series:
      - { series: 'mesh_node_info{job="mesh-agent", instance="p1", role="proxy", cluster="a", name="p1"}', values: 1x4 stale }
      - { series: 'up{job="mesh-agent", instance="p1"}', values: 1x4 0x15 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a2", role="agent", cluster="a", name="a2"}', values: 1x20 }
      - { series: 'up{job="mesh-agent", instance="a2"}', values: 1x20 }
      - { series: 'up{job="mesh-agent", instance="a3"}', values: 1x20 }
      - { series: 'up{job="mesh-agent", instance="a4"}', values: 1x20 }
      - { series: 'up{job="mesh-agent", instance="a5"}', values: 1x20 }
      - { series: 'up{job="mesh-agent", instance="a6"}', values: 1x20 }
      - { series: 'up{job="mesh-agent", instance="a7"}', values: 1x20 }
      - { series: 'up{job="mesh-agent", instance="a8"}', values: 1x20 }
      - { series: 'up{job="mesh-agent", instance="a9"}', values: 1x20 }
      - { series: 'up{job="mesh-agent", instance="a10"}', values: 1x20 }
      - { series: 'up{job="mesh-agent", instance="a11"}', values: 1x20 }
    promql_expr_test:
      - expr: *ever
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="MeshNodeDown", instance="p1"}', value: 1 }

  - name: a problem pages at two of eleven agents and at the signer, and only warns at one
    interval: 1m
    input_series:
      - { series: 'mesh_node_info{job="mesh-agent", instance="a1", role="agent", cluster="a", name="a1"}', values: 1x40 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a2", role="agent", cluster="a", name="a2"}', values: 1x40 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a3", role="agent", cluster="a", name="a3"}', values: 1x40 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a4", role="agent", cluster="a", name="a4"}', values: 1x40 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a5", role="agent", cluster="a", name="a5"}', values: 1x40 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a6", role="agent", cluster="a", name="a6"}', values: 1x40 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a7", role="agent", cluster="a", name="a7"}', values: 1x40 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a8", role="agent", cluster="a", name="a8"}', values: 1x40 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a9", role="agent", cluster="a", name="a9"}', values: 1x40 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a10", role="agent", cluster="a", name="a10"}', values: 1x40 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="signer", role="agent", cluster="a", name="signer"}', values: 1x40 }
      - { series: 'mesh_problems{job="mesh-agent", instance="a1", kind="denials_unsaved"}', values: 0 1x40 }
      - { series: 'mesh_problems{job="mesh-agent", instance="a2", kind="file_overdue"}', values: 0 1x40 }
      - { series: 'mesh_problems{job="mesh-agent", instance="a3", kind="file_overdue"}', values: 0 1x40 }
      - { series: 'mesh_problems{job="mesh-agent", instance="signer", kind="deny_list"}', values: 0 1x40 }
    promql_expr_test:
      - expr: *ever
        eval_time: 35m
        exp_samples:
          - { labels: '{alertname="MeshProblem", instance="a1", kind="denials_unsaved"}', value: 1 }
          - { labels: '{alertname="MeshFileOverdue", instance="a2", kind="file_overdue"}', value: 1 }
          - { labels: '{alertname="MeshFileOverdue", instance="a3", kind="file_overdue"}', value: 1 }
          - { labels: '{alertname="MeshDenyListRejected", instance="signer", kind="deny_list"}', value: 1 }

  - name: the two agents of a job die, which are few of the 300 expected ones
    interval: 1m
    input_series:
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p1:7481", role="proxy", cluster="a", name="p1"}', values: 1x30 }
      - { series: 'mesh_proxy_agents_expected{job="mesh-proxy", instance="p1:7481"}', values: 300x30 }
      - { series: 'mesh_proxy_agents_missing{job="mesh-proxy", instance="p1:7481"}', values: 0x4 2x25 }
      - { series: 'mesh_proxy_expected_agent_missing{job="mesh-proxy", instance="p1:7481", agent="a1"}', values: _x5 1x25 }
      - { series: 'mesh_proxy_expected_agent_missing{job="mesh-proxy", instance="p1:7481", agent="a2"}', values: _x5 1x25 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a1", role="agent", cluster="a", name="a1"}', values: 1x4 stale }
      - { series: 'up{job="mesh-agent", instance="a1"}', values: 1x4 0x25 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a2", role="agent", cluster="a", name="a2"}', values: 1x4 stale }
      - { series: 'up{job="mesh-agent", instance="a2"}', values: 1x4 0x25 }
    promql_expr_test:
      - expr: *ever
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="MeshAgentsUnreachable"}', value: 1 }
          - { labels: '{alertname="MeshExpectedAgentMissing", agent="a1"}', value: 1 }
          - { labels: '{alertname="MeshExpectedAgentMissing", agent="a2"}', value: 1 }

  - name: the proxies name all 150 missing agents of 10,000, and another agent dies
    interval: 1m
    input_series:
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p1:7481", role="proxy", cluster="a", name="p1"}', values: 1x12 }
      - { series: 'mesh_proxy_agents_expected{job="mesh-proxy", instance="p1:7481"}', values: 10000x12 }
      - { series: 'mesh_proxy_agents_missing{job="mesh-proxy", instance="p1:7481"}', values: 150x12 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a1", role="agent", cluster="a", name="a1"}', values: 1x4 stale }
      - { series: 'up{job="mesh-agent", instance="a1"}', values: 1x4 0x7 }
    promql_expr_test:
      - expr: *ever
        eval_time: 12m
        exp_samples:
          - { labels: '{alertname="MeshNodeDown", instance="a1"}', value: 1 }

  - name: the signer dies in a job of eleven
    interval: 1m
    input_series:
      - { series: 'mesh_node_info{job="mesh-agent", instance="signer", role="agent", cluster="a", name="signer"}', values: 1x4 stale }
      - { series: 'up{job="mesh-agent", instance="signer"}', values: 1x4 0x7 }
      - { series: 'up{job="mesh-agent", instance="a1"}', values: 1x12 }
      - { series: 'up{job="mesh-agent", instance="a2"}', values: 1x12 }
      - { series: 'up{job="mesh-agent", instance="a3"}', values: 1x12 }
      - { series: 'up{job="mesh-agent", instance="a4"}', values: 1x12 }
      - { series: 'up{job="mesh-agent", instance="a5"}', values: 1x12 }
      - { series: 'up{job="mesh-agent", instance="a6"}', values: 1x12 }
      - { series: 'up{job="mesh-agent", instance="a7"}', values: 1x12 }
      - { series: 'up{job="mesh-agent", instance="a8"}', values: 1x12 }
      - { series: 'up{job="mesh-agent", instance="a9"}', values: 1x12 }
      - { series: 'up{job="mesh-agent", instance="a10"}', values: 1x12 }
    promql_expr_test:
      - expr: *ever
        eval_time: 12m
        exp_samples:
          - { labels: '{alertname="MeshNodeDown", instance="signer"}', value: 1 }

  - name: the only proxy dies, and the agents are scraped through it
    interval: 1m
    input_series:
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p1:7481", role="proxy", cluster="a", name="p1"}', values: 1x4 stale }
      - { series: 'up{job="mesh-proxy", instance="p1:7481"}', values: 1x4 0x20 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a1", role="agent", cluster="a", name="a1"}', values: 1x4 stale }
      - { series: 'up{job="mesh-agent", instance="a1"}', values: 1x4 0x20 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a2", role="agent", cluster="a", name="a2"}', values: 1x4 stale }
      - { series: 'up{job="mesh-agent", instance="a2"}', values: 1x4 0x20 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a3", role="agent", cluster="a", name="a3"}', values: 1x4 stale }
      - { series: 'up{job="mesh-agent", instance="a3"}', values: 1x4 0x20 }
    promql_expr_test:
      - expr: *ever
        eval_time: 25m
        exp_samples:
          - { labels: '{alertname="MeshNodeDown", instance="p1:7481"}', value: 1 }

  - name: the token breaks with which the agents are scraped
    interval: 1m
    input_series:
      - { series: 'mesh_node_info{job="mesh-proxy", instance="p1:7481", role="proxy", cluster="a", name="p1"}', values: 1x20 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a1", role="agent", cluster="a", name="a1"}', values: 1x4 stale }
      - { series: 'up{job="mesh-agent", instance="a1"}', values: 1x4 0x15 }
      - { series: 'mesh_node_info{job="mesh-agent", instance="a2", role="agent", cluster="a", name="a2"}', values: 1x4 stale }
      - { series: 'up{job="mesh-agent", instance="a2"}', values: 1x4 0x15 }
    promql_expr_test:
      - expr: *ever
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="MeshAgentsUnreachable"}', value: 1 }

  - name: certificates of one day have five hours left, and the signer does not renew them
    interval: 1m
    input_series:
      - { series: 'mesh_cert_not_before_timestamp_seconds{instance="p1", certificate="node"}', values: -68400x5 }
      - { series: 'mesh_cert_expiry_timestamp_seconds{instance="p1", certificate="node"}', values: 18000x5 }
      - { series: 'mesh_cert_not_before_timestamp_seconds{instance="p1", certificate="ingress:0.0.0.0:443"}', values: -68400x5 }
      - { series: 'mesh_cert_expiry_timestamp_seconds{instance="p1", certificate="ingress:0.0.0.0:443"}', values: 18000x5 }
      - { series: 'mesh_problems{instance="p1", kind="signer_missing"}', values: 1x5 }
      - { series: 'mesh_cert_not_before_timestamp_seconds{instance="a1", certificate="node"}', values: -68400x5 }
      - { series: 'mesh_cert_expiry_timestamp_seconds{instance="a1", certificate="node"}', values: 18000x5 }
      - { series: 'mesh_problems{instance="a1", kind="renewal_failed"}', values: 1x5 }
    promql_expr_test:
      - expr: *ever
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="MeshSignerMissing", instance="p1", kind="signer_missing"}', value: 1 }
          - { labels: '{alertname="MeshCertificateExpires", instance="p1", certificate="node"}', value: 1 }
          - { labels: '{alertname="MeshCertificateExpires", instance="a1", certificate="node"}', value: 1 }

  - name: all dials time out, also at a proxy that dials only one scraped target
    interval: 1m
    input_series:
      - { series: 'mesh_dials_total{instance="bad", path="local", result="timeout"}', values: 0+60x15 }
      - { series: 'mesh_dials_total{instance="quiet", path="local", result="timeout"}', values: 0+4x15 }
    promql_expr_test:
      - expr: *ever
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="MeshDialErrors", instance="bad"}', value: 1 }
          - { labels: '{alertname="MeshDialTimeouts", instance="bad"}', value: 1 }
          - { labels: '{alertname="MeshDialTimeouts", instance="quiet"}', value: 1 }
