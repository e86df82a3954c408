# Alerts of a mesh. `critical`: users are affected, or soon will be. `warning`: investigate
# on the next working day. `info`: no action is urgent.
# docs/ALERTS.md has the meaning and remedy of each alert.
# alerts.test.yml beside this file shows when each fires: `promtool test rules alerts.test.yml`.
#
# One incident pages once: an alert is silent (`unless`) while another one reports its cause. A mesh is identified by
# the labels `namespace` and `cluster`; the latter comes from mesh_node_info, because proxies and agents have different
# jobs. The recorded series `mesh:...` serve only these rules. They exist for proxies and for agents in trouble, so a
# healthy agent adds none.
#
# Some sites of a large fleet are always switched off or broken. Faults of single agents therefore page only if they
# affect a tenth of the fleet, and warn otherwise. In a fleet of up to ten, one agent is enough.
#
# A cause that flaps never fires its own alert, and would keep resetting the `for` of the silenced one. A silence must
# therefore end after a grace period, unless the alert of the cause fires.
#
# Each summary looks up the node's name itself, because rules cannot share a template.

groups:
  - name: mesh-incidents
    rules:
      # Gives each scraped proxy exactly one `cluster`, so that a join with it cannot fail.
      - record: mesh:proxy_up
        expr: >-
          topk by (job, namespace, instance)
          (1, max by (job, namespace, instance, cluster) (mesh_node_info{role="proxy"}))

      # The last identity of each node that is down. The rule reads its own result, so that the name outlasts any
      # outage without a long range. The value is a time, which selects the latest of several names for an address.
      - record: mesh:node_down
        expr: |-
          topk by (job, namespace, instance) (1,
            (
              max by (job, namespace, instance, role, cluster, name) (last_over_time(mesh_node_info[10m])) * time()
              or last_over_time(mesh:node_down[1h])
            )
            and on (job, namespace, instance) up{job=~"mesh.*"} == 0
          )

      # The number of proxies for which MeshNodeDown fires.
      - record: mesh:proxies_down
        expr: |-
          count by (namespace, cluster) (
            mesh:node_down{role="proxy"}
            and on (job, namespace, instance) ALERTS{alertname="MeshNodeDown", alertstate="firing"}
          )

      # A proxy that is cut off from the others misses their agents. They know better.
      - record: mesh:proxy_cut_off
        expr: >-
          mesh:proxy_up
          and on (job, namespace, instance) (mesh_proxy_connected_peers == 0 and mesh_proxy_desired_peers > 0)
          and on (job, namespace, cluster)
          (mesh:proxy_up and on (job, namespace, instance) mesh_proxy_connected_peers > 0)

      # Expected agents that the proxies miss.
      - record: mesh:agent_missing
        expr: |-
          max by (job, namespace, cluster, agent) (
            (mesh_proxy_expected_agent_missing > 0 unless on (job, namespace, instance) mesh:proxy_cut_off)
            * on (job, namespace, instance) group_left (cluster) mesh:proxy_up
          )

      # Proxies that miss some of the expected agents, but less than a tenth.
      - record: mesh:few_agents_missing
        expr: >-
          0 < mesh_proxy_agents_missing < mesh_proxy_agents_expected / 10
          unless on (job, namespace, instance) mesh:proxy_cut_off

      # Scraped agents that are down, or connected to no proxy.
      - record: mesh:agent_offline
        expr: |-
          group by (job, namespace, instance, cluster, agent) (label_replace(
            mesh:node_down{role="agent"}
            or (mesh_node_info and on (job, namespace, instance) mesh_agent_connections == 0),
            "agent", "$1", "name", "(.*)"
          ))

      # Offline agents of a job in which less than a tenth of the targets is offline. A target that has never answered
      # counts as an agent if its job has agents and no proxies. Discovery gives it the agent's name as `instance`.
      # The whole fleet depends on the signer.
      - record: mesh:agent_among_few_offline
        expr: |-
          (
            mesh:agent_offline
            or on (job, namespace, instance) label_replace(
              group by (job, namespace, instance) (up{job=~"mesh.*", instance!="signer"} == 0)
              and on (job, namespace) mesh_node_info{role="agent"}
              unless on (job, namespace) (mesh:proxy_up or mesh:node_down{role="proxy"}),
              "agent", "$1", "instance", "(.*)"
            )
          ) and on (job, namespace) (
            count by (job, namespace) (up{job=~"mesh.*"} == 0 or mesh_agent_connections == 0)
            < count by (job, namespace) (up{job=~"mesh.*"}) / 10
          )
          unless mesh:agent_offline{agent="signer"}

      # Jobs of several agents in which no target answers.
      - record: mesh:job_down
        expr: |-
          count by (job, namespace) (up{job=~"mesh.*"}) > 1
          unless on (job, namespace) (up{job=~"mesh.*"} == 1 or mesh:node_down{role="proxy"})

      # Problems that would page, at less than a tenth of a job's agents. The whole fleet depends on the signer.
      - record: mesh:problem_of_few_agents
        expr: |-
          max_over_time(mesh_problems{kind=~"denials_unsaved|deny_list|file_overdue"}[1m]) > 0
          and on (job, namespace, instance) mesh_node_info{role="agent", name!="signer"}
          and on (job, namespace, kind) (
            count by (job, namespace, kind) (max_over_time(mesh_problems{kind=~"denials_unsaved|deny_list|file_overdue"}[1m]) > 0)
            < on (job, namespace) group_left () count by (job, namespace) (mesh_node_info{role="agent"}) / 10
          )

      - record: mesh:agent_lost
        expr: group by (namespace, cluster, agent) (mesh:agent_missing or mesh:agent_offline)

      # Sites and ports whose alert fires because none of their agents is connected.
      - record: mesh:outage
        expr: >-
          sum by (job, namespace, site) (mesh_site_agents) == 0
          and on (job, namespace, site) ALERTS{alertname="MeshSiteUnavailable", alertstate="firing"}
          or sum by (job, namespace, listen) (mesh_port_agents) == 0
          and on (job, namespace, listen) ALERTS{alertname="MeshPortUnavailable", alertstate="firing"}

      # When each outage began. The range bridges the restart of a proxy.
      - record: mesh:outage_start
        expr: last_over_time(mesh:outage_start[5m]) and mesh:outage or mesh:outage + time()

      # No metric names the agents of a site, so an agent counts as the cause of an outage that began at about the time
      # of its loss. The label `start` identifies that outage. The rule reads its own result to keep it until the agent
      # returns or the outage ends.
      - record: mesh:agent_in_outage
        expr: |-
          (
            count_values by (namespace, cluster, agent) ("start",
              (mesh:agent_lost offset 2m unless mesh:agent_lost offset 5m)
              * on (namespace, cluster) group_left () max by (namespace, cluster) (
                mesh:proxy_up * on (job, namespace) group_left () max by (job, namespace) (mesh:outage_start > time() - 120)
              )
            )
            or last_over_time(mesh:agent_in_outage[5m])
            and on (namespace, start) count_values by (namespace) ("start", mesh:outage_start)
          )
          and on (namespace, cluster, agent) mesh:agent_lost

      # Offline agents that still wait for the alert of a cause: those offline for at most 10 of the last 30 minutes.
      - record: mesh:agent_in_grace
        expr: mesh:agent_offline unless count_over_time(mesh:agent_offline[30m:1m]) > 10

      # Offline agents that do not page themselves: an alert of the proxies pages or is about to, or they are too few.
      # Proxies may not name all missing agents if these are more than 100 and a tenth, so any offline agent may then be
      # among them. The ranges bridge the `for` of MeshAgentsMissing.
      - record: mesh:agent_reported
        expr: |-
          (
            mesh:agent_offline and on (namespace, cluster, agent) (mesh:agent_missing or mesh:agent_in_outage)
            or mesh:agent_offline and on (namespace, cluster) (
              (mesh:proxy_up unless mesh:proxy_cut_off)
              and on (job, namespace, instance) (mesh_proxy_agents_missing > 100 unless mesh:few_agents_missing)
            )
          ) and (
            mesh:agent_in_grace
            or mesh:agent_offline and on (namespace, cluster, agent) last_over_time(mesh:agent_in_outage[15m])
            or mesh:agent_offline and on (namespace, cluster) (
              mesh:proxy_up
              and on (job, namespace) (
                last_over_time(ALERTS{alertname="MeshAgentsMissing", alertstate="firing"}[15m])
                or ALERTS{alertname="MeshAgentsMissing"} and on (job, namespace) last_over_time(mesh:few_agents_missing[15m])
              )
            )
          )
          or mesh:agent_among_few_offline

  - name: mesh-agents
    rules:
      - alert: MeshAgentDisconnected
        # Also silent while all proxies are down. A connected agent shows that they are only not scraped.
        expr: |-
          mesh_agent_connections == 0
          unless on (job, namespace, instance) mesh:agent_reported
          unless on (job, namespace, instance) (
            (mesh:agent_in_grace or mesh:agent_offline and on (namespace, cluster) mesh:proxies_down)
            and on (namespace, cluster) (
              mesh:node_down{role="proxy"}
              unless on (namespace, cluster) mesh:proxy_up
              unless on (namespace, cluster) (mesh_node_info and on (job, namespace, instance) mesh_agent_connections > 0)
            )
          )
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: >-
            {{ $node := $labels.instance }}{{ range printf "{__name__=~'mesh_node_info|mesh:node_down', job=%q, instance=%q}"
            $labels.job $node | query }}{{ $node = printf "%s (%s)" .Labels.name $labels.instance }}{{ end -}}
            The agent {{ $node }} is connected to no proxy.
          description: Its services are unreachable. It keeps trying to connect.
          remedy: Find the reason in its log or with `mesh status`; docs/ALERTS.md#meshagentdisconnected
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshagentdisconnected

      - alert: MeshAgentOffline
        # Replaces a silenced MeshNodeDown or MeshAgentDisconnected, unless MeshExpectedAgentMissing names the agent.
        expr: >-
          mesh:agent_reported unless on (namespace, cluster, agent) mesh:agent_missing
          unless (mesh:agent_reported{cluster=""} and on (namespace, agent) mesh:agent_missing)
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The agent {{ $labels.agent }} at {{ $labels.instance }} is down, or connected to no proxy.
          description: Only a few agents are offline, or it is part of an outage for which another alert pages.
          remedy: Find when and why it was lost with `mesh agents {{ $labels.agent }}`; docs/ALERTS.md#meshagentoffline
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshagentoffline

      - alert: MeshAgentsUnreachable
        # Replaces MeshNodeDown for a whole job, as when it scrapes through the proxies. Silent while all proxies are
        # down. It waits longer than MeshNodeDown, so that it does not fire first.
        expr: |-
          count by (job, namespace) (
            up{job=~"mesh.*"} and on (job, namespace) mesh:job_down
            unless on (job, namespace, instance) mesh:agent_reported
          )
          unless on (job, namespace) (
            mesh:agent_offline and on (namespace, cluster) (mesh:proxies_down unless on (namespace, cluster) mesh:proxy_up)
          )
        for: 7m
        labels:
          severity: critical
        annotations:
          summary: No target of the job {{ $labels.job }} answers Prometheus.
          description: They are all down, or Prometheus cannot reach them.
          remedy: Read the error on Prometheus's page /targets; docs/ALERTS.md#meshagentsunreachable
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshagentsunreachable

      - alert: MeshAgentBelowDesired
        # Silent after 5 minutes without any connection, and for an agent that lacks no more proxies than are down.
        expr: |-
          mesh_agent_connected_proxies < mesh_agent_desired_proxies
          unless max_over_time(mesh_agent_connections[5m]) == 0
          unless on (job, namespace, instance) (
            mesh_node_info{role="agent"} * on (job, namespace, instance) group_left ()
            max by (job, namespace, instance) (mesh_agent_desired_proxies - mesh_agent_connected_proxies > 0)
            <= on (namespace, cluster) group_left () mesh:proxies_down
          )
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $node := $labels.instance }}{{ range printf "{__name__=~'mesh_node_info|mesh:node_down', job=%q, instance=%q}"
            $labels.job $node | query }}{{ $node = printf "%s (%s)" .Labels.name $labels.instance }}{{ end -}}
            The agent {{ $node }} lacks connections to proxies.
          description: >-
            It is connected to {{ $value }} of the proxies that it needs. It is reachable, but the loss of
            one more proxy may cut it off.
          remedy: Read in its log which proxy it cannot reach; docs/ALERTS.md#meshagentbelowdesired
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshagentbelowdesired

      - alert: MeshAgentsMissing
        # Every proxy reports the same number. Silent for less than a tenth of the expected agents, and if the alert of a
        # site or port pages for all these agents.
        expr: |-
          max by (job, namespace) (
            mesh_proxy_agents_missing > 0
            unless on (job, namespace, instance) mesh:few_agents_missing
            unless on (job, namespace, instance) mesh:proxy_cut_off
            unless on (job, namespace, instance) (
              mesh_proxy_agents_missing * on (job, namespace, instance) group_left (cluster) mesh:proxy_up
              <= on (job, namespace, cluster) group_left ()
              count by (job, namespace, cluster) (mesh:agent_missing and on (namespace, cluster, agent) mesh:agent_in_outage)
            )
          )
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: '{{ $value }} expected agents are connected to no proxy.'
          description: They are in proxy.expected_agents_file, and their services are unreachable.
          remedy: List them with `mesh status` at a proxy; docs/ALERTS.md#meshagentsmissing
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshagentsmissing

      - alert: MeshExpectedAgentMissing
        # A warning, because MeshAgentsMissing is the one critical alert for all of them.
        expr: >-
          max by (job, namespace, agent)
          (mesh_proxy_expected_agent_missing unless on (job, namespace, instance) mesh:proxy_cut_off) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The expected agent {{ $labels.agent }} is connected to no proxy.
          description: It is in proxy.expected_agents_file, and its services are unreachable.
          remedy: Find when and why it was lost with `mesh agents {{ $labels.agent }}`; docs/ALERTS.md#meshexpectedagentmissing
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshexpectedagentmissing

      - alert: MeshHealthCheckFailing
        # The proxies report the agents that Prometheus does not scrape. Each connection of an agent counts its
        # failing services once, so the sums are equal if the scraped agents have all of them.
        expr: |-
          mesh_agent_health_check_failing > 0
          or max by (job, namespace) (
            mesh_proxy_health_checks_failing > 0
            unless on (job, namespace, instance) (
              mesh:proxy_up and on (namespace, cluster) (
                sum by (namespace, cluster) (
                  mesh_proxy_health_checks_failing * on (job, namespace, instance) group_left (cluster) mesh:proxy_up
                )
                <= sum by (namespace, cluster) (
                  mesh_node_info{role="agent"} * on (job, namespace, instance) group_left () (
                    sum by (job, namespace, instance) (mesh_agent_health_check_failing > 0)
                    * max by (job, namespace, instance) (mesh_agent_connections)
                  )
                )
              )
            )
          )
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $node := $labels.instance }}{{ range printf "{__name__=~'mesh_node_info|mesh:node_down', job=%q, instance=%q}"
            $labels.job $node | query }}{{ $node = printf "%s (%s)" .Labels.name $labels.instance }}{{ end -}}
            {{ if $labels.service }}The service {{ $labels.service }} of {{ $node }} fails its health
            check.{{ else }}Services of agents fail their health checks.{{ end }}
          description: Proxies prefer other agents, if there are any.
          remedy: List them with `mesh status` at a proxy or the agent; docs/ALERTS.md#meshhealthcheckfailing
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshhealthcheckfailing

      - alert: MeshAgentProblems
        # A sum would count an agent once for each of its proxies. An agent retries a renewal within an hour.
        expr: >-
          max by (job, namespace, kind) (mesh_proxy_agent_problems{kind!="signer_unreachable"}) > 0
          or max by (job, namespace, kind) (min_over_time(mesh_proxy_agent_problems{kind="signer_unreachable"}[1h])) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: 'Agents report the problem {{ $labels.kind }}: at least {{ $value }}.'
          description: They are connected now, but may not return after a restart or the end of their certificates.
          remedy: List them with `mesh status` at a proxy; docs/ALERTS.md#meshagentproblems
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshagentproblems

      - alert: MeshAgentsCloned
        expr: mesh_proxy_agents_cloned > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $node := $labels.instance }}{{ range printf "{__name__=~'mesh_node_info|mesh:node_down', job=%q, instance=%q}"
            $labels.job $node | query }}{{ $node = printf "%s (%s)" .Labels.name $labels.instance }}{{ end -}}
            Several processes are connected to {{ $node }} under one agent's name.
          description: >-
            Two machines share one identity. Dials go to whichever has connected last, which may be the
            wrong one.
          remedy: List them with `mesh status` at the proxy; docs/ALERTS.md#meshagentscloned
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshagentscloned

      - alert: MeshAgentsOnWebSocket
        expr: >-
          sum by (job) (mesh_transport_connections{transport="websocket"})
          / sum by (job) (mesh_transport_connections) > 0.2
        for: 1h
        labels:
          severity: info
        annotations:
          summary: '{{ $value | humanizePercentage }} of the connections of {{ $labels.job }} use WebSocket.'
          description: UDP is probably blocked. Over WebSocket, a lost packet delays all streams of a connection.
          remedy: List the agents with `mesh agents`, and allow UDP to the proxies; docs/ALERTS.md#meshagentsonwebsocket
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshagentsonwebsocket

  - name: mesh-proxies
    rules:
      - alert: MeshNodeDown
        expr: >-
          up{job=~"mesh.*"} == 0
          unless on (job, namespace, instance) mesh:agent_reported
          unless on (job, namespace) mesh:job_down
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: >-
            {{ $node := $labels.instance }}{{ range printf "{__name__=~'mesh_node_info|mesh:node_down', job=%q, instance=%q}"
            $labels.job $node | query }}{{ $node = printf "%s (%s)" .Labels.name $labels.instance }}{{ end -}}
            The node {{ $node }} does not answer Prometheus.
          description: The process or its host is down, or its metrics listener is unreachable.
          remedy: Check whether it runs; docs/ALERTS.md#meshnodedown
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshnodedown

      - alert: MeshProxyWithoutPeers
        # Silent for the last proxy that is up. It waits longer than MeshNodeDown, so that it does not fire first.
        expr: |-
          mesh_proxy_connected_peers == 0 and mesh_proxy_desired_peers > 0
          unless on (job, namespace, instance) (
            mesh:proxy_up
            and on (namespace, cluster) mesh:proxies_down
            and on (namespace, cluster) count by (namespace, cluster) (mesh:proxy_up) == 1
          )
        for: 7m
        labels:
          severity: critical
        annotations:
          summary: >-
            {{ $node := $labels.instance }}{{ range printf "{__name__=~'mesh_node_info|mesh:node_down', job=%q, instance=%q}"
            $labels.job $node | query }}{{ $node = printf "%s (%s)" .Labels.name $labels.instance }}{{ end -}}
            The proxy {{ $node }} is connected to no other proxy.
          description: Its users reach only the agents that are connected to it.
          remedy: Find the reason with `mesh status` and `mesh peers`; docs/ALERTS.md#meshproxywithoutpeers
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshproxywithoutpeers

      - alert: MeshProxyLacksPeers
        expr: 0 < mesh_proxy_connected_peers < mesh_proxy_desired_peers
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $node := $labels.instance }}{{ range printf "{__name__=~'mesh_node_info|mesh:node_down', job=%q, instance=%q}"
            $labels.job $node | query }}{{ $node = printf "%s (%s)" .Labels.name $labels.instance }}{{ end -}}
            The proxy {{ $node }} is not connected to all other proxies.
          description: >-
            It is connected to {{ $value }} of the serving proxies. Agents that are connected only to the others are not
            reachable through it.
          remedy: List them with `mesh peers`; docs/ALERTS.md#meshproxylackspeers
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshproxylackspeers

      - alert: MeshDrainStuck
        expr: mesh_draining == 1 and time() - mesh_drain_deadline_timestamp_seconds > 60
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $node := $labels.instance }}{{ range printf "{__name__=~'mesh_node_info|mesh:node_down', job=%q, instance=%q}"
            $labels.job $node | query }}{{ $node = printf "%s (%s)" .Labels.name $labels.instance }}{{ end -}}
            {{ $node }} still runs after its drain deadline.
          description: Its drain is over its deadline, and the process still runs.
          remedy: Send it a second SIGTERM, which ends it at once; docs/ALERTS.md#meshdrainstuck
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshdrainstuck

      - alert: MeshStoreUnreachable
        expr: mesh_store_connected == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $node := $labels.instance }}{{ range printf "{__name__=~'mesh_node_info|mesh:node_down', job=%q, instance=%q}"
            $labels.job $node | query }}{{ $node = printf "%s (%s)" .Labels.name $labels.instance }}{{ end -}}
            The proxy {{ $node }} cannot read its store of tunnels.
          description: Known tunnels continue. Changes have no effect, and a restart would lose them all.
          remedy: Find the reason with `mesh tunnel ls`; docs/ALERTS.md#meshstoreunreachable
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshstoreunreachable

      - alert: MeshConfigReloadFailed
        expr: mesh_config_last_reload_successful == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $node := $labels.instance }}{{ range printf "{__name__=~'mesh_node_info|mesh:node_down', job=%q, instance=%q}"
            $labels.job $node | query }}{{ $node = printf "%s (%s)" .Labels.name $labels.instance }}{{ end -}}
            {{ $node }} has rejected its new config.
          description: It keeps the previous config, and would not start again.
          remedy: Run `mesh config check` on that host; docs/ALERTS.md#meshconfigreloadfailed
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshconfigreloadfailed

      - alert: MeshRestartPending
        expr: mesh_problems{kind="restart_pending"} > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $node := $labels.instance }}{{ range printf "{__name__=~'mesh_node_info|mesh:node_down', job=%q, instance=%q}"
            $labels.job $node | query }}{{ $node = printf "%s (%s)" .Labels.name $labels.instance }}{{ end -}}
            {{ $node }} needs a restart to apply its config.
          description: It keeps the previous values of some changed keys.
          remedy: Find the keys with `mesh status`, and restart the node; docs/ALERTS.md#meshrestartpending
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshrestartpending

      - alert: MeshReloadDelayed
        expr: mesh_problems{kind="reload_delayed"} > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $node := $labels.instance }}{{ range printf "{__name__=~'mesh_node_info|mesh:node_down', job=%q, instance=%q}"
            $labels.job $node | query }}{{ $node = printf "%s (%s)" .Labels.name $labels.instance }}{{ end -}}
            {{ $node }} waits for the writer of a file of its config.
          description: Changes of the config may not be in force until the writer has finished.
          remedy: Find the file with `mesh status`; docs/ALERTS.md#meshreloaddelayed
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshreloaddelayed

      - alert: MeshFileOverdue
        # On a very slow disk, the problem ends with each operation.
        expr: >-
          max_over_time(mesh_problems{kind="file_overdue"}[1m]) > 0
          unless on (job, namespace, instance, kind) mesh:problem_of_few_agents
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: >-
            {{ $node := $labels.instance }}{{ range printf "{__name__=~'mesh_node_info|mesh:node_down', job=%q, instance=%q}"
            $labels.job $node | query }}{{ $node = printf "%s (%s)" .Labels.name $labels.instance }}{{ end -}}
            {{ $node }} has files on a disk that does not respond.
          description: The node cannot save these files, and does not apply their changes, not even a removed token.
          remedy: Find the files with `mesh status`, and repair their disk or mount; docs/ALERTS.md#meshfileoverdue
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshfileoverdue

      - alert: MeshDenyListRejected
        expr: >-
          mesh_problems{kind="deny_list"} > 0
          unless on (job, namespace, instance, kind) mesh:problem_of_few_agents
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: >-
            {{ $node := $labels.instance }}{{ range printf "{__name__=~'mesh_node_info|mesh:node_down', job=%q, instance=%q}"
            $labels.job $node | query }}{{ $node = printf "%s (%s)" .Labels.name $labels.instance }}{{ end -}}
            {{ $node }} cannot read its file of denied identities.
          description: The previous list stays in force. Identities that were added since may not be denied.
          remedy: Find the reason with `mesh status`, and correct the file; docs/ALERTS.md#meshdenylistrejected
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshdenylistrejected

      - alert: MeshDenyListsDiffer
        # For a peer with another list, the problem itself begins after a minute.
        expr: mesh_problems{kind="deny_lists_differ"} > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: >-
            {{ $node := $labels.instance }}{{ range printf "{__name__=~'mesh_node_info|mesh:node_down', job=%q, instance=%q}"
            $labels.job $node | query }}{{ $node = printf "%s (%s)" .Labels.name $labels.instance }}{{ end -}}
            {{ $node }} has denials that do not apply at all proxies.
          description: A proxy that lacks an entry admits that certificate to the whole cluster.
          remedy: Find the reason and the remedy with `mesh status`; docs/ALERTS.md#meshdenylistsdiffer
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshdenylistsdiffer

      - alert: MeshAccessDiffers
        # The problem itself begins after a minute.
        expr: mesh_problems{kind="access_differs"} > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: >-
            {{ $node := $labels.instance }}{{ range printf "{__name__=~'mesh_node_info|mesh:node_down', job=%q, instance=%q}"
            $labels.job $node | query }}{{ $node = printf "%s (%s)" .Labels.name $labels.instance }}{{ end -}}
            {{ $node }} has other grants, sites, tokens or client CAs than some of its peers.
          description: Access that was removed at one proxy may still work at another.
          remedy: Find the differences with `mesh status`, and give all proxies the same files; docs/ALERTS.md#meshaccessdiffers
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshaccessdiffers

      - alert: MeshSharedConfig
        # A proxy that is down causes this problem at its source or followers. MeshProblem then reports it instead.
        # An alert that already fires has another cause, and continues. The grace period is that of mesh:agent_in_grace.
        expr: |-
          mesh_problems{kind="shared_config"} > 0
          unless on (job, namespace, instance) (
            (
              mesh:proxy_up and on (namespace, cluster) mesh:proxies_down
              or mesh:proxy_up and on (namespace, cluster) mesh:node_down{role="proxy"}
              unless on (job, namespace, instance) count_over_time((mesh_problems{kind="shared_config"} > 0)[30m:1m]) > 10
            )
            unless on (job, namespace, instance) ALERTS{alertname="MeshSharedConfig", alertstate="firing"}
          )
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: >-
            {{ $node := $labels.instance }}{{ range printf "{__name__=~'mesh_node_info|mesh:node_down', job=%q, instance=%q}"
            $labels.job $node | query }}{{ $node = printf "%s (%s)" .Labels.name $labels.instance }}{{ end -}}
            {{ $node }} is not in step with the shared config.
          description: Changes may not reach this proxy, or it may admit no one.
          remedy: Run `mesh status` on its host; docs/ALERTS.md#meshsharedconfig
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshsharedconfig

      - alert: MeshDenialsUnsaved
        expr: >-
          mesh_problems{kind="denials_unsaved"} > 0
          unless on (job, namespace, instance, kind) mesh:problem_of_few_agents
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: >-
            {{ $node := $labels.instance }}{{ range printf "{__name__=~'mesh_node_info|mesh:node_down', job=%q, instance=%q}"
            $labels.job $node | query }}{{ $node = printf "%s (%s)" .Labels.name $labels.instance }}{{ end -}}
            {{ $node }} cannot save or read its copy of the deny list.
          description: After a restart, it lacks the entries until another node sends them. A proxy with a damaged copy stays unready.
          remedy: Find the reason with `mesh status`, and repair the disk or the state directory; docs/ALERTS.md#meshdenialsunsaved
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshdenialsunsaved

      - alert: MeshSignerMissing
        # The problem itself begins after two minutes.
        expr: mesh_problems{kind="signer_missing"} > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $node := $labels.instance }}{{ range printf "{__name__=~'mesh_node_info|mesh:node_down', job=%q, instance=%q}"
            $labels.job $node | query }}{{ $node = printf "%s (%s)" .Labels.name $labels.instance }}{{ end -}}
            {{ $node }} has lost the signer.
          description: No certificate is renewed, no machine enrols, and single sign-on fails.
          remedy: Start the signer, and read its log; docs/ALERTS.md#meshsignermissing
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshsignermissing

      - alert: MeshProblem
        # The excluded kinds have alerts of their own. So have the certificates of connected agents, at a proxy that names
        # them; a second problem of that kind is an expired agent that tries to connect.
        expr: |-
          mesh_problems{kind!~"access_differs|agents_cloned|agents_missing|certificates|config|connections|denials_unsaved|deny_list|deny_lists_differ|file_overdue|health_checks|peers|ports_failing|ports_unavailable|proxy_addresses|reload_delayed|renewal_failed|renewal_unsaved|restart_pending|signer_missing|sites_failing|sites_unavailable|store"} > 0
          unless on (job, namespace, instance, kind) ALERTS{alertname="MeshSharedConfig", alertstate="firing"}
          unless (
            mesh_problems{kind="agent_certificates"} == 1
            and on (job, namespace, instance) (
              mesh_proxy_agent_cert_expiry_timestamp_seconds and on (namespace, agent)
              (mesh:agent_cert_expiry:scraped or ALERTS{alertname=~"MeshCertificateExpires(Soon)?", alertstate="firing"})
            )
          )
          or mesh:problem_of_few_agents
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $node := $labels.instance }}{{ range printf "{__name__=~'mesh_node_info|mesh:node_down', job=%q, instance=%q}"
            $labels.job $node | query }}{{ $node = printf "%s (%s)" .Labels.name $labels.instance }}{{ end -}}
            {{ $node }} reports a problem: {{ $labels.kind }}.
          description: It has lasted for half an hour.
          remedy: Show the problem and its remedy with `mesh status`; docs/ALERTS.md#meshproblem
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshproblem

  - name: mesh-sites
    rules:
      - alert: MeshSiteUnavailable
        # Only the proxies that an agent is connected to know its health. Remote agents count as healthy if no proxy
        # knows better, because they may be in another cluster, or at proxies without the site.
        expr: |-
          sum by (job, namespace, site) (mesh_site_agents{state="healthy"}) == 0
          unless (
            sum by (job, namespace, site) (mesh_site_agents{state="remote"}) > 0
            and sum by (job, namespace, site) (mesh_site_agents{state="unhealthy"}) == 0
          )
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: The site {{ $labels.site }} has no healthy agent.
          description: Its agents are not connected, lack the service, or fail its health check.
          remedy: Run `mesh explain` with a URL of the site; docs/ALERTS.md#meshsiteunavailable
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshsiteunavailable

      # The part of the failing time for which MeshSiteUnavailable has paged. A site keeps failing after the repair until
      # requests succeed, so the rule reads its own result to keep the value for that long.
      - record: mesh:site_failing_seconds:reported
        expr: >-
          mesh_site_failing_seconds
          and on (job, namespace, site) ALERTS{alertname="MeshSiteUnavailable", alertstate="firing"}
          or mesh:site_failing_seconds:reported <= mesh_site_failing_seconds

      - alert: MeshSiteFailing
        # The value grows only with further failures, so that a short outage of a quiet site does not fire.
        expr: |-
          max by (job, namespace, site) (
            mesh_site_failing_seconds - mesh:site_failing_seconds:reported or mesh_site_failing_seconds
          ) >= 300
        labels:
          severity: critical
        annotations:
          summary: Most requests of the site {{ $labels.site }} fail.
          description: They have failed for {{ $value | humanizeDuration }} at one proxy or more.
          remedy: Run `mesh explain` with a URL of the site, and read the access log; docs/ALERTS.md#meshsitefailing
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshsitefailing

  - name: mesh-ports
    rules:
      - alert: MeshPortUnavailable
        # Remote agents count as in MeshSiteUnavailable.
        expr: |-
          sum by (job, namespace, listen) (mesh_port_agents{state="healthy"}) == 0
          unless (
            sum by (job, namespace, listen) (mesh_port_agents{state="remote"}) > 0
            and sum by (job, namespace, listen) (mesh_port_agents{state="unhealthy"}) == 0
          )
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: The port {{ $labels.listen }} has no healthy agent.
          description: Its agents are not connected, lack the service, or fail its health check.
          remedy: Run `mesh explain` with the agent and target of the ingress; docs/ALERTS.md#meshportunavailable
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshportunavailable

      # As for sites.
      - record: mesh:port_failing_seconds:reported
        expr: >-
          mesh_port_failing_seconds
          and on (job, namespace, listen) ALERTS{alertname="MeshPortUnavailable", alertstate="firing"}
          or mesh:port_failing_seconds:reported <= mesh_port_failing_seconds

      - alert: MeshPortFailing
        # The value grows only with further failures, so that a short outage of a quiet port does not fire.
        expr: |-
          max by (job, namespace, listen) (
            mesh_port_failing_seconds - mesh:port_failing_seconds:reported or mesh_port_failing_seconds
          ) >= 300
        labels:
          severity: critical
        annotations:
          summary: Most connections to the port {{ $labels.listen }} fail.
          description: They have failed for {{ $value | humanizeDuration }} at one proxy or more.
          remedy: Run `mesh explain` with the agent and target of the ingress, and read the access log; docs/ALERTS.md#meshportfailing
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshportfailing

  - name: mesh-traffic
    rules:
      - alert: MeshDialErrors
        # At least ten failures that the mesh causes, and not the target or the user. Timeouts count if most dials end
        # that way, and ten times as many as one target causes that is scraped every 15 seconds.
        expr: >-
          sum by (job, instance) (rate(mesh_dials_total{result=~"lost|internal|overloaded"}[5m]))
          / sum by (job, instance) (rate(mesh_dials_total[5m])) > 0.05
          and sum by (job, instance) (increase(mesh_dials_total{result=~"lost|internal|overloaded"}[5m])) > 10
          or sum by (job, instance) (rate(mesh_dials_total{result="timeout"}[5m]))
          / sum by (job, instance) (rate(mesh_dials_total[5m])) > 0.5
          and sum by (job, instance) (increase(mesh_dials_total{result="timeout"}[5m])) > 200
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: >-
            {{ $node := $labels.instance }}{{ range printf "{__name__=~'mesh_node_info|mesh:node_down', job=%q, instance=%q}"
            $labels.job $node | query }}{{ $node = printf "%s (%s)" .Labels.name $labels.instance }}{{ end -}}
            {{ $value | humanizePercentage }} of the dials through {{ $node }} fail.
          description: Users get an error, or a reset, where the mesh should have connected them.
          remedy: Look at the reasons in mesh_dials_total and the access log; docs/ALERTS.md#meshdialerrors
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshdialerrors

      - alert: MeshDialTimeouts
        # A warning, because a firewall in front of one target that is dialled regularly is enough.
        expr: >-
          sum by (job, instance) (rate(mesh_dials_total{result="timeout"}[5m]))
          / sum by (job, instance) (rate(mesh_dials_total[5m])) > 0.05
          and sum by (job, instance) (increase(mesh_dials_total{result="timeout"}[5m])) > 10
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $node := $labels.instance }}{{ range printf "{__name__=~'mesh_node_info|mesh:node_down', job=%q, instance=%q}"
            $labels.job $node | query }}{{ $node = printf "%s (%s)" .Labels.name $labels.instance }}{{ end -}}
            {{ $value | humanizePercentage }} of the dials through {{ $node }} time out.
          description: Targets, or the paths to their agents, do not respond.
          remedy: Find the agents and targets in the access log; docs/ALERTS.md#meshdialtimeouts
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshdialtimeouts

      - alert: MeshStreamsBlocked
        # Waiting is normal in bulk transfers. This fires if at least ten streams and more than half of all wait,
        # and they transfer less than 10 kB per second each.
        expr: >-
          rate(mesh_stream_flow_blocked_seconds_total[10m]) > 10
          and rate(mesh_stream_flow_blocked_seconds_total[10m]) > 0.5 * avg_over_time(mesh_streams_open[10m])
          and rate(mesh_stream_flow_blocked_seconds_total[10m]) * 10000
          > sum without (direction) (rate(mesh_stream_bytes_total{direction="sent"}[10m]))
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $node := $labels.instance }}{{ range printf "{__name__=~'mesh_node_info|mesh:node_down', job=%q, instance=%q}"
            $labels.job $node | query }}{{ $node = printf "%s (%s)" .Labels.name $labels.instance }}{{ end -}}
            {{ $value | humanize }} streams of {{ $node }} make little progress.
          description: The receivers do not read, or the network loses too many packets.
          remedy: Find the readers in the access log, and look at lost packets; docs/ALERTS.md#meshstreamsblocked
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshstreamsblocked

      - alert: MeshPacketLoss
        expr: >-
          rate(mesh_quic_lost_packets_total[10m]) / rate(mesh_quic_sent_packets_total[10m]) > 0.05
          and rate(mesh_quic_sent_packets_total[10m]) > 10
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $node := $labels.instance }}{{ range printf "{__name__=~'mesh_node_info|mesh:node_down', job=%q, instance=%q}"
            $labels.job $node | query }}{{ $node = printf "%s (%s)" .Labels.name $labels.instance }}{{ end -}}
            {{ $value | humanizePercentage }} of the packets that {{ $node }} sends are lost.
          description: Streams are slow, and connections may break.
          remedy: Look at UDP buffers first, then at the path; docs/ALERTS.md#meshpacketloss
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshpacketloss

  - name: mesh-capacity
    rules:
      - alert: MeshShardBusy
        expr: rate(mesh_shard_busy_seconds_total[5m]) > 0.9
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $node := $labels.instance }}{{ range printf "{__name__=~'mesh_node_info|mesh:node_down', job=%q, instance=%q}"
            $labels.job $node | query }}{{ $node = printf "%s (%s)" .Labels.name $labels.instance }}{{ end -}}
            Shard {{ $labels.shard }} of {{ $node }} is at its limit.
          description: Its thread is busy {{ $value | humanizePercentage }} of the time. Latency grows for all that it serves.
          remedy: Add cores, a proxy, or an agent for a busy service; docs/ALERTS.md#meshshardbusy
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshshardbusy

      - alert: MeshConnectionsNearLimit
        expr: >-
          mesh_quic_connections / mesh_quic_connections_max > 0.9
          or mesh_ingress_connections / mesh_ingress_connections_max > 0.9
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $node := $labels.instance }}{{ range printf "{__name__=~'mesh_node_info|mesh:node_down', job=%q, instance=%q}"
            $labels.job $node | query }}{{ $node = printf "%s (%s)" .Labels.name $labels.instance }}{{ end -}}
            {{ $node }} serves {{ $value | humanizePercentage }} of its connection limit.
          description: >-
            {{ if $labels.listen }}Users of the ingress {{ $labels.listen }} will have to wait.{{ else }}Agents,
            peers and users with a certificate will be refused.{{ end }}
          remedy: Raise the limit, or add a proxy; docs/ALERTS.md#meshconnectionsnearlimit
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshconnectionsnearlimit

      - alert: MeshFilesNearLimit
        expr: process_open_fds{job=~"mesh.*"} / process_max_fds{job=~"mesh.*"} > 0.9
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $node := $labels.instance }}{{ range printf "{__name__=~'mesh_node_info|mesh:node_down', job=%q, instance=%q}"
            $labels.job $node | query }}{{ $node = printf "%s (%s)" .Labels.name $labels.instance }}{{ end -}}
            {{ $node }} has {{ $value | humanizePercentage }} of its file descriptors open.
          description: When none is left, it accepts no user and reaches no target.
          remedy: Raise LimitNOFILE of its service; docs/ALERTS.md#meshfilesnearlimit
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshfilesnearlimit

  - name: mesh-certificates
    rules:
      # A certificate with a known start counts only in the last quarter of its life, when its renewal is overdue. One
      # for less than 14 days counts only in the last 24th, because tools such as Vault Agent wait for up to 95% of it.
      # That does not apply to ACME, which the proxy renews itself, or to a node that misses its renewal by the signer.
      - record: mesh:cert_expiry:due
        expr: |-
          mesh_cert_expiry_timestamp_seconds < time() + 14 * 86400
          unless mesh_cert_expiry_timestamp_seconds - time()
          >= (mesh_cert_expiry_timestamp_seconds - mesh_cert_not_before_timestamp_seconds) / 4
          unless (
            mesh_cert_expiry_timestamp_seconds{certificate!~"acme:.*"} - time()
            >= (mesh_cert_expiry_timestamp_seconds - mesh_cert_not_before_timestamp_seconds < 14 * 86400) / 24
            unless (
              mesh_cert_expiry_timestamp_seconds{certificate="node"}
              and on (job, namespace, instance) mesh_problems{kind=~"renewal_failed|signer_missing"} > 0
            )
          )

      # The earliest of these for each scraped agent, by its name.
      - record: mesh:agent_cert_expiry:scraped
        expr: |-
          min by (namespace, cluster, agent) (label_replace(
            mesh_node_info{role="agent"} * on (job, namespace, instance) group_left ()
            min by (job, namespace, instance) (mesh:cert_expiry:due{certificate=~"node|saved"}),
            "agent", "$1", "name", "(.*)"
          ))

      # Those that only the proxies report. The ranges bridge a reconnect, and the time until proxies see a renewal.
      # They must stay short: a series ends in the same way whether its agent has renewed or gone offline.
      - record: mesh:agent_cert_expiry:unscraped
        expr: |-
          min by (job, namespace, agent) (
            last_over_time(mesh_proxy_agent_cert_expiry_timestamp_seconds[2m])
            unless on (job, namespace, instance, agent) (
              last_over_time(mesh_proxy_agent_cert_expiry_timestamp_seconds[2m])
              * on (job, namespace, instance) group_left (cluster) mesh:proxy_up
              >= on (namespace, cluster, agent) group_left () last_over_time(mesh:agent_cert_expiry:scraped[10m])
            )
          )
        labels:
          certificate: node

      - alert: MeshCertificateExpiresSoon
        # The offset gives Prometheus the time to scrape the agent itself. MeshCertificateExpires has the last two days.
        expr: >-
          (mesh:cert_expiry:due or mesh:agent_cert_expiry:unscraped and mesh:agent_cert_expiry:unscraped offset 3m)
          - time() >= 2 * 86400
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $node := $labels.instance }}{{ range printf "{__name__=~'mesh_node_info|mesh:node_down', job=%q, instance=%q}"
            $labels.job $node | query }}{{ $node = printf "%s (%s)" .Labels.name $labels.instance }}{{ end -}}
            A certificate of {{ or $labels.agent $node }} expires in {{ $value | humanizeDuration }}.
          description: After the certificate {{ $labels.certificate }} has expired, new connections with it fail.
          remedy: Check the signer, or renew it and replace the files; docs/ALERTS.md#meshcertificateexpiressoon
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshcertificateexpiressoon

      - alert: MeshCertificateExpires
        # An offline agent cannot renew, and another alert reports it.
        expr: >-
          (mesh:cert_expiry:due or mesh:agent_cert_expiry:unscraped and mesh:agent_cert_expiry:unscraped offset 3m)
          - time() < 2 * 86400
          unless on (job, namespace, instance) mesh:agent_reported
        labels:
          severity: critical
        annotations:
          summary: >-
            {{ $node := $labels.instance }}{{ range printf "{__name__=~'mesh_node_info|mesh:node_down', job=%q, instance=%q}"
            $labels.job $node | query }}{{ $node = printf "%s (%s)" .Labels.name $labels.instance }}{{ end -}}
            A certificate of {{ or $labels.agent $node }} expires within two days, or has expired.
          description: After the certificate {{ $labels.certificate }} has expired, new connections with it fail.
          remedy: Renew it and replace the files today; docs/ALERTS.md#meshcertificateexpires
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshcertificateexpires

      - alert: MeshCertificatesRefused
        expr: >-
          sum by (job, instance, reason)
          (increase(mesh_proxy_handshakes_refused_total{reason=~"expired|unknown_authority|bad_certificate|wrong_kind"}[15m])) > 5
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $node := $labels.instance }}{{ range printf "{__name__=~'mesh_node_info|mesh:node_down', job=%q, instance=%q}"
            $labels.job $node | query }}{{ $node = printf "%s (%s)" .Labels.name $labels.instance }}{{ end -}}
            {{ $node }} refuses certificates: {{ $labels.reason }}.
          description: A client repeatedly connects with an invalid certificate.
          remedy: The proxy's log names the address; docs/ALERTS.md#meshcertificatesrefused
          runbook_url: https://git.example.com/mesh/blob/main/docs/ALERTS.md#meshcertificatesrefused
