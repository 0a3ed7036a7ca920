# Recorded by tests/e2e/record_outages.py. Do not edit.
events:
  failure: 45
  operator started: 240
  recovery: 332
  repair: 315
interval: 15
targets:
  job="nodes",namespace="a",agentworld_dev_world="gateway",pod="gateway-0",instance="10.210.1.15:8080":
    agentworld_spare_votes:
      ? ''
      : 0+0x24
    agentworld_stalled:
      ? ''
      : 0+0x24
    up:
      ? ''
      : 1+0x24
  job="nodes",namespace="a",agentworld_dev_world="gateway",pod="gateway-gateway-6b889c4954-2q8dt",instance="10.210.2.2:8080":
    agentworld_spare_votes:
      ? ''
      : _x23 0+0x1
    agentworld_stalled:
      ? ''
      : _x23 0+0x1
    up:
      ? ''
      : _x23 1+0x1
  job="nodes",namespace="a",agentworld_dev_world="gateway",pod="gateway-gateway-6b889c4954-76jnz",instance="10.210.2.4:8080":
    agentworld_spare_votes:
      ? ''
      : 0+0x3 stale _x20
    agentworld_stalled:
      ? ''
      : 0+0x3 stale _x20
    up:
      ? ''
      : 1+0x3 0+0x17 stale _x2
  job="nodes",namespace="a",agentworld_dev_world="nothing",pod="nothing-0",instance="10.210.1.16:8080":
    agentworld_spare_votes:
      ? ''
      : 0+0x24
    agentworld_stalled:
      ? ''
      : 0+0x24
    up:
      ? ''
      : 1+0x24
  job="nodes",namespace="a",agentworld_dev_world="nothing",pod="nothing-gateway-79758d565d-kqjxp",instance="10.210.1.9:8080":
    agentworld_spare_votes:
      ? ''
      : 0+0x24
    agentworld_stalled:
      ? ''
      : 0+0x24
    up:
      ? ''
      : 1+0x24
  job="nodes",namespace="a",agentworld_dev_world="validator",pod="validator-0",instance="10.210.2.3:8080":
    agentworld_spare_votes:
      ? ''
      : 0+0x3 stale _x20
    agentworld_stalled:
      ? ''
      : 0+0x3 stale _x20
    up:
      ? ''
      : 1+0x3 0+0x17 stale _x2
  job="nodes",namespace="a",agentworld_dev_world="validator",pod="validator-0",instance="10.210.2.5:8080":
    agentworld_spare_votes:
      ? ''
      : _x22 0+0x2
    agentworld_stalled:
      ? ''
      : _x22 0+0x2
    up:
      ? ''
      : _x22 1+0x2
  ? job="nodes",namespace="a",agentworld_dev_world="validator",pod="validator-gateway-d6b45c988-r9h5c",instance="10.210.1.11:8080"
  : agentworld_spare_votes:
      ? ''
      : 0+0x3 -1+0x18 0+0x1
    agentworld_stalled:
      ? ''
      : 0+0x24
    up:
      ? ''
      : 1+0x24
  job="nodes",namespace="a",agentworld_dev_world="whole",pod="whole-0",instance="10.210.2.4:8080":
    agentworld_spare_votes:
      ? ''
      : _x23 0+0x1
    agentworld_stalled:
      ? ''
      : _x23 0+0x1
    up:
      ? ''
      : _x22 0 1+0x1
  job="nodes",namespace="a",agentworld_dev_world="whole",pod="whole-0",instance="10.210.2.5:8080":
    agentworld_spare_votes:
      ? ''
      : 0+0x3 stale _x20
    agentworld_stalled:
      ? ''
      : 0+0x3 stale _x20
    up:
      ? ''
      : 1+0x3 0+0x17 stale _x2
  job="nodes",namespace="a",agentworld_dev_world="whole",pod="whole-gateway-8466bd98-2szd7",instance="10.210.2.2:8080":
    agentworld_spare_votes:
      ? ''
      : 0+0x3 stale _x20
    agentworld_stalled:
      ? ''
      : 0+0x3 stale _x20
    up:
      ? ''
      : 1+0x3 0+0x17 stale _x2
  job="nodes",namespace="a",agentworld_dev_world="whole",pod="whole-gateway-8466bd98-67bnt",instance="10.210.2.3:8080":
    agentworld_spare_votes:
      ? ''
      : _x23 0+0x1
    agentworld_stalled:
      ? ''
      : _x23 0+0x1
    up:
      ? ''
      : _x23 1+0x1
  job="operator",namespace="agent-world",pod="agent-world-6f7b979b6-452l9",instance="10.210.1.25:8080":
    agentworld_operator_degraded:
      reason="NodeCrashing",world="a/validator": _x22 1 stale _x1
      reason="NodeCrashing",world="a/whole": _x22 1 stale _x1
      reason="NodesNotReady",world="a/validator": _x19 1+0x2 stale _x2
      reason="Unschedulable",world="a/gateway": _x19 1+0x2 stale _x2
      reason="Unschedulable",world="a/whole": _x19 1+0x2 stale _x2
    agentworld_operator_leader:
      ? ''
      : _x17 0+0x1 1+0x5
    agentworld_operator_world_condition:
      condition="Degraded",reason="AsExpected",status="False",world="a/gateway": _x22 1+0x2
      condition="Degraded",reason="AsExpected",status="False",world="a/hibernated": _x19 1+0x5
      condition="Degraded",reason="AsExpected",status="False",world="a/nothing": _x19 1+0x5
      condition="Degraded",reason="AsExpected",status="False",world="a/validator": _x23 1+0x1
      condition="Degraded",reason="AsExpected",status="False",world="a/whole": _x23 1+0x1
      condition="Degraded",reason="NodeCrashing",status="True",world="a/validator": _x22 1 stale _x1
      condition="Degraded",reason="NodeCrashing",status="True",world="a/whole": _x22 1 stale _x1
      condition="Degraded",reason="NodesNotReady",status="True",world="a/validator": _x19 1+0x2 stale _x2
      condition="Degraded",reason="Unschedulable",status="True",world="a/gateway": _x19 1+0x2 stale _x2
      condition="Degraded",reason="Unschedulable",status="True",world="a/whole": _x19 1+0x2 stale _x2
      condition="FaultTolerant",reason="NoFaultTolerated",status="False",world="a/gateway": _x19 1+0x5
      condition="FaultTolerant",reason="NoFaultTolerated",status="False",world="a/hibernated": _x19 1+0x5
      condition="FaultTolerant",reason="NoFaultTolerated",status="False",world="a/nothing": _x19 1+0x5
      condition="FaultTolerant",reason="NoFaultTolerated",status="False",world="a/validator": _x19 1+0x5
      condition="FaultTolerant",reason="NoFaultTolerated",status="False",world="a/whole": _x19 1+0x5
      condition="Initialized",reason="AsExpected",status="True",world="a/gateway": _x19 1+0x5
      condition="Initialized",reason="AsExpected",status="True",world="a/hibernated": _x19 1+0x5
      condition="Initialized",reason="AsExpected",status="True",world="a/nothing": _x19 1+0x5
      condition="Initialized",reason="AsExpected",status="True",world="a/validator": _x19 1+0x5
      condition="Initialized",reason="AsExpected",status="True",world="a/whole": _x19 1+0x5
      condition="Moving",reason="AsExpected",status="True",world="a/gateway": _x19 1+0x5
      condition="Moving",reason="AsExpected",status="True",world="a/nothing": _x19 1+0x5
      condition="Moving",reason="AsExpected",status="True",world="a/validator": _x23 1+0x1
      condition="Moving",reason="AsExpected",status="True",world="a/whole": _x23 1+0x1
      condition="Moving",reason="Hibernated",status="False",world="a/hibernated": _x19 1+0x5
      condition="Moving",reason="NodesUnreachable",status="Unknown",world="a/validator": _x19 1+0x3 stale _x1
      condition="Moving",reason="NodesUnreachable",status="Unknown",world="a/whole": _x19 1+0x3 stale _x1
      condition="QuorumAvailable",reason="AsExpected",status="True",world="a/gateway": _x19 1+0x5
      condition="QuorumAvailable",reason="AsExpected",status="True",world="a/nothing": _x19 1+0x5
      condition="QuorumAvailable",reason="AsExpected",status="True",world="a/validator": _x23 1+0x1
      condition="QuorumAvailable",reason="AsExpected",status="True",world="a/whole": _x23 1+0x1
      condition="QuorumAvailable",reason="Hibernated",status="False",world="a/hibernated": _x19 1+0x5
      condition="QuorumAvailable",reason="QuorumLost",status="False",world="a/validator": _x19 1+0x3 stale _x1
      condition="QuorumAvailable",reason="QuorumLost",status="False",world="a/whole": _x19 1+0x3 stale _x1
      condition="Ready",reason="AsExpected",status="True",world="a/gateway": _x23 1+0x1
      condition="Ready",reason="AsExpected",status="True",world="a/nothing": _x19 1+0x5
      condition="Ready",reason="AsExpected",status="True",world="a/validator": _x23 1+0x1
      condition="Ready",reason="AsExpected",status="True",world="a/whole": _x23 1+0x1
      condition="Ready",reason="QuorumLost",status="False",world="a/validator": _x19 1+0x3 stale _x1
      condition="Ready",reason="QuorumLost",status="False",world="a/whole": _x19 1+0x3 stale _x1
      condition="Ready",reason="Starting",status="False",world="a/gateway": _x19 1+0x3 stale _x1
    agentworld_operator_worlds:
      ? ''
      : _x17 0+0x1 5+0x5
    up:
      ? ''
      : _x17 1+0x7
  job="operator",namespace="agent-world",pod="agent-world-6f7b979b6-tmmgb",instance="10.210.1.26:8080":
    agentworld_operator_leader:
      ? ''
      : _x18 0+0x6
    agentworld_operator_worlds:
      ? ''
      : _x18 0+0x6
    up:
      ? ''
      : _x18 1+0x6
  job="operator",namespace="agent-world",pod="agent-world-6f7b979b6-wpblc",instance="10.210.1.24:8080":
    agentworld_operator_leader:
      ? ''
      : 0 stale _x23
    agentworld_operator_worlds:
      ? ''
      : 0 stale _x23
    up:
      ? ''
      : 1 stale _x23
  job="operator",namespace="agent-world",pod="agent-world-b5b69d585-8sw9l",instance="10.210.2.9:8080":
    agentworld_operator_leader:
      ? ''
      : 0+0x3 stale _x20
    agentworld_operator_worlds:
      ? ''
      : 0+0x3 stale _x20
    up:
      ? ''
      : 1+0x3 0+0x17 stale _x2
  job="operator",namespace="agent-world",pod="agent-world-b5b69d585-m4dj6",instance="10.210.2.8:8080":
    agentworld_operator_leader:
      ? ''
      : 1+0x3 stale _x20
    agentworld_operator_world_condition:
      condition="Degraded",reason="AsExpected",status="False",world="a/gateway": 1+0x3 stale _x20
      condition="Degraded",reason="AsExpected",status="False",world="a/hibernated": 1+0x3 stale _x20
      condition="Degraded",reason="AsExpected",status="False",world="a/nothing": 1+0x3 stale _x20
      condition="Degraded",reason="AsExpected",status="False",world="a/validator": 1+0x3 stale _x20
      condition="Degraded",reason="AsExpected",status="False",world="a/whole": 1+0x3 stale _x20
      condition="FaultTolerant",reason="NoFaultTolerated",status="False",world="a/gateway": 1+0x3 stale _x20
      condition="FaultTolerant",reason="NoFaultTolerated",status="False",world="a/hibernated": 1+0x3 stale _x20
      condition="FaultTolerant",reason="NoFaultTolerated",status="False",world="a/nothing": 1+0x3 stale _x20
      condition="FaultTolerant",reason="NoFaultTolerated",status="False",world="a/validator": 1+0x3 stale _x20
      condition="FaultTolerant",reason="NoFaultTolerated",status="False",world="a/whole": 1+0x3 stale _x20
      condition="Initialized",reason="AsExpected",status="True",world="a/gateway": 1+0x3 stale _x20
      condition="Initialized",reason="AsExpected",status="True",world="a/hibernated": 1+0x3 stale _x20
      condition="Initialized",reason="AsExpected",status="True",world="a/nothing": 1+0x3 stale _x20
      condition="Initialized",reason="AsExpected",status="True",world="a/validator": 1+0x3 stale _x20
      condition="Initialized",reason="AsExpected",status="True",world="a/whole": 1+0x3 stale _x20
      condition="Moving",reason="AsExpected",status="True",world="a/gateway": 1+0x3 stale _x20
      condition="Moving",reason="AsExpected",status="True",world="a/nothing": 1+0x3 stale _x20
      condition="Moving",reason="AsExpected",status="True",world="a/validator": 1+0x3 stale _x20
      condition="Moving",reason="AsExpected",status="True",world="a/whole": 1+0x3 stale _x20
      condition="Moving",reason="Hibernated",status="False",world="a/hibernated": 1+0x3 stale _x20
      condition="QuorumAvailable",reason="AsExpected",status="True",world="a/gateway": 1+0x3 stale _x20
      condition="QuorumAvailable",reason="AsExpected",status="True",world="a/nothing": 1+0x3 stale _x20
      condition="QuorumAvailable",reason="AsExpected",status="True",world="a/validator": 1+0x3 stale _x20
      condition="QuorumAvailable",reason="AsExpected",status="True",world="a/whole": 1+0x3 stale _x20
      condition="QuorumAvailable",reason="Hibernated",status="False",world="a/hibernated": 1+0x3 stale _x20
      condition="Ready",reason="AsExpected",status="True",world="a/gateway": 1+0x3 stale _x20
      condition="Ready",reason="AsExpected",status="True",world="a/nothing": 1+0x3 stale _x20
      condition="Ready",reason="AsExpected",status="True",world="a/validator": 1+0x3 stale _x20
      condition="Ready",reason="AsExpected",status="True",world="a/whole": 1+0x3 stale _x20
    agentworld_operator_worlds:
      ? ''
      : 5+0x3 stale _x20
    up:
      ? ''
      : 1+0x3 0+0x17 stale _x2
